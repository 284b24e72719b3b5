"""Fast encoding and decoding: loops that numba compiles for CPUs, and Triton kernels for GPUs.

They produce the same bits as the codecs' operations in torch. The torch operations are used on other devices, for small
tensors, and if numba or Triton is missing.

- compiling: how loops are compiled, and the rules for writing them. threads: runs a loop on several threads.
- blocks: the loops of quantisers. chance: stochastic rounding. topk: top-k. sums: adds several int8 packets at once.
- gpu: the Triton kernels. settings_file: protects numba from another user's settings.
"""

from __future__ import annotations

import functools
import importlib
import sys
from typing import Any

from torch import Tensor

from plesio import permissions
from plesio.codecs.kernels import settings_file

FEW = 1 << 12  # fewer values than this are processed by torch, because a compiled loop saves too little time


def compiled_loops(name: str) -> Any:
    """Return the module of compiled loops with that name. If numba is missing, print a warning once, and return None."""
    if permissions.is_public("."):  # in each call, because numba reads the file again before it compiles
        settings_file.ignore()
    return importlib.import_module(f"{__name__}.{name}") if _can_compile() else None


def compiled_loops_for(name: str, values: Tensor) -> Any:
    """Like compiled_loops, but return None if the values are not on the CPU, or if there are fewer than FEW."""
    return compiled_loops(name) if values.device.type == "cpu" and values.numel() >= FEW else None


@functools.cache
def _can_compile() -> bool:
    try:
        from plesio.codecs.kernels import compiling  # noqa: F401
    except ImportError as error:
        print(f"plesio: codecs run slower without numba: {error}; run `pip install numba`", file=sys.stderr)
        return False
    return True


@functools.cache
def gpu_kernels(device_type: str) -> Any:
    """Return the module of GPU kernels. Return None if the device is not CUDA, or, with a warning, if Triton is missing."""
    if device_type != "cuda":
        return None
    try:
        from plesio.codecs.kernels import gpu
    except ImportError as error:
        print(f"plesio: codecs run slower on GPUs without Triton: {error}; run `pip install triton`", file=sys.stderr)
        return None
    return gpu
