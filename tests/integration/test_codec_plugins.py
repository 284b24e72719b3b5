"""Codecs of other installed packages, including the example of docs/guides/write-a-codec.md."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch

from plesio import registry
from plesio.codecs import Packet, decode, parse
from plesio.errors import CodecError, UnknownName, UserError
from tests.pages import ROOT, blocks

GUIDE = "docs/guides/write-a-codec.md"
Install = Callable[[str, str, dict[str, str]], Path]


def files_of(package: str, source: str, names: dict[str, str], folder: Path) -> None:
    """Write the files of an installed package with one module: the module and the package's metadata."""
    (folder / f"{package}.py").write_text(source)
    about = folder / f"{package}-1.0.dist-info"
    about.mkdir()
    (about / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {package}\nVersion: 1.0\n")
    lines = [f"{name} = {value}" for name, value in names.items()]
    (about / "entry_points.txt").write_text("\n".join(["[plesio.codecs]", *lines, ""]))


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Install]:
    """Return a function install(package, source, names) that installs a package for this process."""
    monkeypatch.syspath_prepend(tmp_path)
    installed = []

    def put(package: str, source: str, names: dict[str, str]) -> Path:
        files_of(package, source, names, tmp_path)
        installed.append(package)
        registry._installed.cache_clear()
        return tmp_path

    yield put
    registry._installed.cache_clear()
    for package in installed:
        sys.modules.pop(package, None)


def test_the_example_codec_of_the_docs_passes_the_contract(tmp_path: Path) -> None:
    source, check, quantiser = blocks(GUIDE, "python")
    (entry,) = blocks(GUIDE, "toml")
    names = tomllib.loads(entry)["project"]["entry-points"]["plesio.codecs"]
    files_of("plesio_fp8", source + quantiser, names | {"squares": "plesio_fp8:Squares"}, tmp_path)
    paths = [str(tmp_path), str(Path(registry.__file__).parents[1])]
    more = """
import torch
from plesio.codecs import Packet, decode, parse
assert repr(parse("ef(topk(1/2)+fp8)")) == "ef(topk(1/2)+fp8)"
codec, tensor = parse("fp8"), torch.tensor([1.0, -2.0, 0.1])
packet = Packet.from_bytes(codec.encode(tensor)[0].to_bytes())
assert len(packet.payload) == 3
torch.testing.assert_close(decode(packet), tensor, rtol=2**-3, atol=0)
codec_contract(parse("squares"))
from plesio.cli.codec_bench import description
assert description(codec).startswith("8-bit floats")
values = torch.linspace(-3, 3, 500)
for text in ("squares", "sr(squares)"):
    assert (decode(parse(text).encode(values)[0]) - values).norm() < values.norm() / 5
"""
    subprocess.run(
        [sys.executable, "-c", check + more],
        check=True,
        timeout=120,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
    )


def test_the_docs_list_every_codec() -> None:
    table = "".join(
        line for line in (ROOT / "docs/reference/codecs.md").read_text().splitlines() if line.startswith("| `")
    )
    for name in registry.CODECS:
        assert re.search(rf"`{name}[`(]", table), name


PLAIN = """
from dataclasses import dataclass
from plesio.codecs.cast import Identity

@dataclass(frozen=True, repr=False)
class Plain(Identity):
    name = "plain"
"""


def test_a_codec_of_another_package_can_be_used(install: Install) -> None:
    install("others", PLAIN, {"plain": "others:Plain"})
    tensor = torch.arange(3.0)
    assert repr(parse("int8+plain")) == "int8+plain"
    packet = parse("plain").encode(tensor, None)[0]
    assert torch.equal(decode(Packet.from_bytes(packet.to_bytes())), tensor)
    with pytest.raises(UnknownName, match="did you mean 'plain'"):
        parse("plane")


ARGUMENTS = (
    PLAIN
    + """    mu: int = 255

@dataclass(frozen=True, repr=False)
class Floaty(Identity):
    name = "floaty"
    gain: float = 2.5
"""
)


def test_errors_about_arguments_name_the_codec_and_the_argument(install: Install) -> None:
    install("others", ARGUMENTS, {"plain": "others:Plain", "floaty": "others:Floaty"})
    with pytest.raises(UserError, match=r"codec 'plain': the argument `mu` must be a whole number \(an int\), not 5/2"):
        parse("plain(2.5)")
    with pytest.raises(UserError, match=r"a valid form is plain\(255\)"):
        parse("plain(1,2)")
    with pytest.raises(UserError, match="codec 'floaty': the argument `gain` must be a whole number"):
        sys.modules["others"].Floaty().encode(torch.ones(3))


def test_an_unknown_codec_may_be_in_a_package_that_is_not_installed() -> None:
    with pytest.raises(UnknownName, match="If another package defines this codec, install that package"):
        parse("mulaw")


def test_a_package_that_cannot_be_loaded_is_named(install: Install) -> None:
    install("broken", "import nowhere_to_be_found", {"bad": "broken:Bad"})
    with pytest.raises(UserError, match="codec 'bad' of the package 'broken' cannot be loaded: ModuleNotFound"):
        parse("bad")
    install("lacking", "", {"gone": "lacking:Gone"})
    with pytest.raises(UserError, match="codec 'gone' of the package 'lacking' cannot be loaded: AttributeError"):
        parse("gone")


def test_a_packet_of_a_codec_that_cannot_be_loaded_is_refused(install: Install) -> None:
    install("others", PLAIN, {"plain": "others:Plain"})
    data = parse("plain").encode(torch.arange(3.0), None)[0].to_bytes()
    install("broken", "1 / 0", {"plaim": "broken:Bad"})
    with pytest.raises(CodecError, match="the package 'broken' cannot be loaded: ZeroDivisionError"):
        Packet.from_bytes(data.replace(b"plain", b"plaim"))


def test_a_class_with_another_name_is_refused(install: Install) -> None:
    install("others", PLAIN, {"flat": "others:Plain"})
    with pytest.raises(UserError, match="the package 'others' registers others:Plain as codec 'flat'"):
        parse("flat")


def test_a_name_that_two_packages_register_is_refused(install: Install) -> None:
    for package in ("others", "rivals"):
        install(package, PLAIN, {"plain": f"{package}:Plain"})
    with pytest.raises(UserError, match="by the packages others and rivals; uninstall all but one"):
        parse("plain")


def test_a_built_in_name_is_never_loaded_from_another_package(install: Install) -> None:
    install("broken", "1 / 0", {"int8": "broken:Bad"})
    assert repr(parse("int8")) == "int8"
    assert "broken" not in sys.modules
