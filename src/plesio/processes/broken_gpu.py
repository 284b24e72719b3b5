"""Notices that a process can no longer use its GPU. Workers and replicas treat that as a crash, and replace the process."""

from __future__ import annotations

import sys


def is_gpu_broken() -> bool:
    """Return whether each CUDA call of this process fails, as after an index out of range. Does not wait for the GPU."""
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    try:
        if cuda is not None and cuda.is_initialized() and not cuda.is_current_stream_capturing():
            cuda.current_stream().query()
    except RuntimeError:
        return True
    return False
