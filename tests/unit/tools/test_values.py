"""Encoded values: types that come back unchanged, types that are refused and their messages, and hostile bytes."""

from __future__ import annotations

import collections
import enum
import gc
import math
import struct
import subprocess
import sys
import tracemalloc
import weakref
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Any
from uuid import UUID

import msgspec
import numpy as np
import pytest
import torch
from dateutil import tz

from plesio.cli.submit import plain
from plesio.errors import CannotSend, UserError, ValueRefused
from plesio.pool.client.queues import MessageQueue
from plesio.values import Ref, decode, decode_call, encode, encode_call, encoding, layout, refs, segments
from plesio.values.encoding import INLINE_BYTES
from plesio.values.json_values import from_json

HOUR_AHEAD = timezone(timedelta(hours=1))
NESTED = 100_000


@dataclass
class Model:
    rate: float = 0.1


class Record(msgspec.Struct):
    rate: float = 0.1


class Color(enum.IntEnum):
    RED = 1


Pair = collections.namedtuple("Pair", "a b")


@pytest.mark.parametrize(
    "value",
    [
        None, True, 0, -(2**63), 2**64 - 1, 1.5, -0.0, math.inf, "", "grüße", b"\x00\xc1", [], (), {}, set(), frozenset(),
        [1, [2, [3]]], (1, (2, (3,))), [(1, "a"), (2, "b")], [(1, (2,)), [3]], [()], ([],), {"a": (1,)}, {(1, 2): 3},
        {1: "a", None: "b", b"x": "c", 1.5: "d", (1, (2,)): {3}}, {1, "a", (2, 3)}, frozenset({frozenset({1}), 2}),
        {frozenset({1}): Decimal(1)}, datetime(2024, 2, 29, 1, 2, 3, 4), datetime(2024, 1, 1, tzinfo=HOUR_AHEAD),
        date(1, 1, 1), timedelta(days=-3, microseconds=1), Decimal("1.10"), Decimal("-Infinity"), UUID(int=7), 1 - 2j,
        Ref(5), [(Ref(1), {"a": Ref(2**63)})],
    ],
)  # fmt: skip
def test_a_value_comes_back_unchanged(value: Any) -> None:
    back = decode(encode(value))
    assert back == value
    if isinstance(value, set | frozenset):  # equal sets can have different orders, depending on the hash seed
        back, value = ((type(x), sorted(map(repr, x))) for x in (back, value))
    assert repr(back) == repr(value), "types, signs and digits too"


def test_a_value_without_refs_and_large_buffers_is_plain_msgpack() -> None:
    assert msgspec.msgpack.decode(encode({"a": [1, "b", None]})) == {"a": [1, "b", None]}
    assert msgspec.msgpack.decode(encode_call((1, "a"), {"b": 2.0})[0]) == [[1, "a"], {"b": 2.0}]


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ({"a": [1, 2, 3, Model()]}, "result['a'][3]: a Model cannot be sent; "),
        ((1, {"b": Record()}), "result[1]['b']: a Record cannot be sent; "),
        ([2**64], "result[0]: an int of 65 bits cannot be sent, because 64 is the maximum; send str(value)"),
        (-(2**63) - 1, "result: an int of 64 bits cannot be sent"),
        ({2**70: 1}, f"result's key {2**70}: an int of 71 bits"),
        (("\ud800",), "result[0]: 'utf-8' codec can't encode"),
        ({"a": {2, Color.RED}}, "result['a']'s element: a Color would arrive as a plain int; send int(value)"),
        ([enum.Enum("Size", {"S": "s"}, type=str).S], "result[0]: a Size cannot be sent; send its .value"),
        (type("Safe", (str,), {"__str__": lambda x: x})("a"), "result: a Safe would arrive as a plain str; send ''.join("),
        ([Pair(1, 2)], "result[0]: a Pair would arrive as a plain tuple; send tuple(value)"),
        (collections.Counter("a"), "result: a Counter would arrive as a plain dict; send dict(value)"),
        (object.__new__(MessageQueue), "result: plesio's MessageQueue cannot be sent; send its name"),
        (bytearray(b"a"), "result: a bytearray cannot be sent; send bytes(value)"),
        (PurePosixPath("a"), "result: a PurePosixPath cannot be sent; send str(value)"),
        ([len], "result[0]: a builtin_function_or_method cannot be sent; "),
        ([np.array([None])], "result[0]: an array of Python objects cannot be sent; "),
        ([np.ma.zeros(3)], "result[0]: a MaskedArray would arrive as a plain array; send numpy.asarray(value)"),
        ([torch.ones(1, device="meta")], "result[0]: a tensor on meta cannot be sent; call .cpu()"),
        ({"w": torch.ones(1, requires_grad=True)}, "result['w']: a tensor that requires grad"),
        (torch.nn.Linear(1, 1).weight, "call .detach()"),
        (torch.eye(2).to_sparse(), "result: a tensor of float32 in layout torch.sparse_coo cannot be sent"),
    ],
)
def test_a_value_that_would_change_is_refused_and_the_message_names_the_part(value: Any, message: str) -> None:
    with pytest.raises(CannotSend) as refused:
        encode(value, what="result")
    assert message in str(refused.value)


def test_the_error_names_the_argument_that_cannot_be_sent() -> None:
    with pytest.raises(CannotSend, match=r"^args\[1\]\['m'\]: a Model cannot"):
        encode_call((1, {"m": Model()}), {"a": 2})
    with pytest.raises(CannotSend, match=r"^kwargs\['a'\]\[0\]: an int of 81 bits"):
        encode_call((1,), {"a": [2**80]})


def test_a_value_that_contains_itself_or_is_too_deep_is_refused() -> None:
    loop: list[Any] = []
    loop.append(loop)
    deep: Any = ()
    for _ in range(NESTED):
        deep = (deep,)
    for value in (loop, deep, {"a": loop}):
        with pytest.raises(CannotSend, match="nested too deeply, or contains itself"):
            encode(value)
        with pytest.raises(CannotSend, match="nested too deeply, or contains itself"):
            encode_call((value,), {})


def test_moderately_nested_values_come_back() -> None:
    lists: Any = []
    tuples: Any = ()
    for _ in range(150):
        lists, tuples = [lists], (tuples,)
    assert decode(encode(lists)) == lists
    assert decode(encode(tuples)) == tuples


def test_a_call_comes_back_as_args_and_kwargs() -> None:
    for args, kwargs in (
        ((), {}),
        ((1, [2], (3,)), {"a": (4,)}),
        (((1, 2), (3, 4)), {}),
        ((np.float32(1),), {"b": {}}),
    ):
        data, needed = encode_call(args, kwargs)
        back = decode_call(data)
        assert (back, needed) == ((args, kwargs), ())
        assert repr(back) == repr((args, kwargs))


def test_a_decoded_value_is_freed_without_a_garbage_collection() -> None:
    gc.disable()
    try:
        seen = weakref.ref(decode(bytearray(encode(np.ones(5000))))[:])
        result = np.ones(3)
        kept = weakref.ref(result)
        decode(encode([Ref(1)]), results={1: result})
        del result
        assert seen() is None and kept() is None
    finally:
        gc.enable()


def test_only_an_encoded_call_decodes_as_a_call() -> None:
    for value in ([1, 2], [[1], {}, 3], [(1,), {}], [[], {1: 2}], {}, 5, ([], {})):
        with pytest.raises(ValueRefused, match="not the arguments of a call"):
            decode_call(encode(value))


def test_refs_are_found_and_replaced_by_their_results() -> None:
    data, needed = encode_call((Ref(7), [Ref(2**63), 1]), {"a": {"b": (Ref(7),)}})
    assert needed == refs(data) == (7, 2**63)
    back = decode_call(data, results={7: "seven", 2**63: [8]})
    assert back == (("seven", [[8], 1]), {"a": {"b": ("seven",)}})
    assert decode_call(data) == ((Ref(7), [Ref(2**63), 1]), {"a": {"b": (Ref(7),)}})
    with pytest.raises(ValueRefused, match="needs the result of task 7, which was not given"):
        decode(data, results={})
    assert refs(encode([1])) == segments(encode([1])) == segments(data) == ()


def test_arrays_keep_dtype_shape_and_order() -> None:
    record = np.dtype([("a", "<i4"), ("b", [("c", ">f8", (2, 3))]), ("d", "U5")], align=True)
    for array in (
        np.arange(6, dtype=">i2").reshape(2, 3), np.asfortranarray(np.ones((3, 4))), np.arange(20)[::-3], np.array(5.0),
        np.empty((0, 3), "f2"), np.broadcast_to(np.float32(1), (100, 200)), np.array([True]), np.array(["a", "xyz"]),
        np.array([b"a\0b"]), np.array(["2024-01-01", "NaT"], "M8[D]"), np.array([1, 2], "m8[25s]"), np.zeros(3, "V7"),
        np.array([1 + 2j]), np.zeros(4, record), np.zeros((2, 0), record), np.arange(3, dtype=np.longdouble),
    ):  # fmt: skip
        for value in (array, np.repeat(array[None], 3000, 0)):
            back = decode(encode([(value,)]))[0][0]
            assert (back.dtype, back.shape, type(back)) == (value.dtype, value.shape, np.ndarray)
            assert back.tobytes() == value.tobytes()
            assert back.flags.writeable and back.flags.aligned
            assert back.flags.f_contiguous or not value.flags.f_contiguous


def test_numpy_scalars_stay_scalars() -> None:
    for value in (
        np.float32(1.5), np.int8(-1), np.bool_(True), np.complex64(1j), np.str_("ä\0"), np.bytes_(b"a\0"), np.str_(""),
        np.datetime64("2024-01-01T00:00:01"), np.timedelta64(3, "h"), np.zeros(1, "i4,f8")[0], np.float64("nan"),
    ):  # fmt: skip
        back = decode(encode(value))
        assert type(back) is type(value) and back.dtype == value.dtype
        assert back.tobytes() == value.tobytes() and repr(back) == repr(value)


def test_tensors_keep_dtype_and_shape() -> None:
    for name in ("bool", "uint8", "int64", "uint16", "float16", "bfloat16", "float64", "complex64", "float8_e4m3fn"):
        dtype = getattr(torch, name)
        for shape in ((), (0, 3), (5,), (2, 3, 4), (200, 100)):
            value = (torch.rand(shape) * 3).to(dtype)
            back = decode(encode({"t": value}))["t"]
            assert (back.dtype, back.shape) == (dtype, value.shape)
            assert back.view(torch.uint8).equal(value.view(torch.uint8)) if shape else back.item() == value.item()
    strided = torch.arange(24.0).view(2, 3, 4).permute(2, 0, 1)[1:, :, ::2]
    assert decode(encode(strided)).equal(strided)
    conjugate = torch.tensor([1 + 2j, 3j]).conj()
    assert decode(encode(conjugate)).equal(conjugate.resolve_conj())
    assert decode(encode(torch.ones(1).expand(50, 50))).equal(torch.ones(50, 50))


@pytest.mark.parametrize("size", [10, INLINE_BYTES, 1 << 20])
def test_an_array_uses_a_writable_buffer_and_copies_any_other(size: int) -> None:
    data = encode([np.zeros(size, np.uint8), torch.zeros(size, dtype=torch.uint8)])
    received = bytearray(data)
    for back in (decode(received), decode(memoryview(received).toreadonly())):
        back[0][:] = back[1][:] = 1
    views = size > INLINE_BYTES
    assert received.count(1, -size) == (size if views else 0)
    assert decode(data)[0].sum() == 0


def test_neither_encoding_nor_decoding_plain_values_loads_numpy() -> None:
    code = (
        "import sys; from plesio.values import decode, encode\n"
        "assert decode(encode([(1, {2j})])) == [(1, {2j})]\n"
        "assert not {'torch', 'numpy'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)


def sample() -> bytes:
    return encode_call(
        (Ref(1), np.arange(2000.0), np.float32(1), [(1, 2)], torch.ones(3)),
        {"a": {(1,): {Decimal(1), 1j, UUID(int=1)}}},
    )[0]


def test_a_value_cut_off_anywhere_is_refused() -> None:
    data = sample()
    for end in [*range(600), *range(600, len(data), 997)]:
        with pytest.raises(ValueRefused):
            decode(data[:end])


def ext(code: int, data: bytes) -> bytes:
    return struct.pack(">BIB", 0xC9, len(data), code) + data


def array(kind: int, dtype: Any, shape: Any, data: Any) -> bytes:
    return ext(6, msgspec.msgpack.encode((kind, dtype, shape, data)))


@pytest.mark.parametrize(
    "data",
    [
        b"", b"\xc1", b"\xc1" + bytes(8), b"\xc1" + b"\xff" * 8, b"\x91", b"\x01\x02", b"\xa1\xff", ext(99, b""),
        ext(1, b"\x05"), ext(3, b"\x91\x01"), ext(3, b"\x92\x90\x01"), ext(4, b"\x91\x90"), ext(7, b"\x00"),
        ext(16, b"x"), ext(17, b"\xff"), ext(18, b"\x93" + b"\xcf" + b"\x7f" * 8 + b"\0\0"), ext(19, b"1/2"), ext(20, b"1"),
        ext(4, b"\x91" + ext(19, b"sNaN")), ext(21, b"1"), array(0, "|O8", [1], bytes(8)), array(0, "<f8", [2], bytes(8)),
        array(0, "<f8", [2**62, 4], b""), array(0, "<f8", [-1], bytes(8)), array(0, "<f8", [1], 0), array(9, "<f8", [], b""),
        array(0, "<f8", [0] * 65, b""), array(0, "i8,O", [1], bytes(8)), array(0, ["<f8", [2**40]], [1], bytes(8)),
        array(0, [["a"], ["|O8"], [0], 8, [None]], [1], bytes(8)),
        array(0, [["a"], ["<f8"], [-8], 8, [None]], [1], bytes(8)),
        array(0, [["a"], ["<f8"], [4], 8, [None]], [1], bytes(8)), array(0, ["|V1"] * 3, [1], b"1"),
        array(0, [["a"], ["<f8"], [0], 8, [[1]]], [1], bytes(8)), array(0, "|V999999999", [1], b"1"),
        array(2, "<U1", [], b"\xff\xff\xff\xff"), array(2, "<f8", [1, 1], bytes(7)), array(3, "qint8", [1], b"1"),
        array(3, "float32", [3], b"1"), array(3, "__class__", [1], b"1"), array(3, ["float32", [1]], [1], bytes(4)),
    ],
)  # fmt: skip
def test_hostile_bytes_are_refused(data: bytes) -> None:
    with pytest.raises(ValueRefused):
        decode(data)
    with pytest.raises(ValueRefused):
        decode(bytearray(data))


def test_a_head_that_names_missing_buffers_is_refused() -> None:
    for head in (
        (1, (), "", ((False, 0, 1),)), (1, (), "", ((False, 2**63, 2**62),)), (1, (), "", ((False, -1, 1),)),
        (2, (), "", ()),
        (1, (), "", ((True, 0, 10),)), (1, ("a",), "", ()), (1, (), "a" * 32, ()), (1, (), 3, ()), (1,), (),
    ):  # fmt: skip
        packed = msgspec.msgpack.encode(head)
        with pytest.raises(ValueRefused):
            decode(struct.pack("<BII", 0xC1, len(packed), 1) + packed + b"\x01")


def test_an_empty_array_of_giant_elements_allocates_nothing() -> None:
    tracemalloc.start()
    assert decode(array(0, "|V999999999", [0], b"")).size == 0
    assert tracemalloc.get_traced_memory()[1] < 1 << 20
    tracemalloc.stop()


@pytest.mark.parametrize("nest", [b"\x91", b"\x81\xa0", b"\xdd\x00\x00\xff\xff", b"\x81\x91"])
def test_deep_nesting_is_refused(nest: bytes) -> None:
    with pytest.raises(ValueRefused):
        decode(nest * NESTED)


def test_deeply_nested_extensions_are_refused() -> None:
    data = b""
    for _ in range(NESTED // 20):
        data = ext(1, data[:NESTED])
    with pytest.raises(ValueRefused):
        decode(data)


def test_billions_of_entries_are_refused_at_once() -> None:
    for start in (
        b"\xdd\xff\xff\xff\xff",
        b"\xdf\xff\xff\xff\xff",
        b"\xc6\xff\xff\xff\xff",
        b"\xc9\xff\xff\xff\xff\x01",
    ):
        tracemalloc.start()
        with pytest.raises(ValueRefused):
            decode(start)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
        tracemalloc.stop()


def test_the_search_for_the_part_that_cannot_be_sent_does_not_encode_each_level_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    value: list[Any] = [*([] for _ in range(1000)), 2**70]
    for _ in range(100):
        value = [value]
    calls, plain = [], encoding._plain
    monkeypatch.setattr(encoding, "_plain", lambda *args: calls.append(0) or plain(*args))
    with pytest.raises(CannotSend, match=r"^args(\[0\]){101}\[1000\]: an int of 71 bits"):
        encode_call([value], {})
    assert len(calls) < 5 * 1100


def test_an_empty_array_in_json_cannot_have_endless_rows() -> None:
    assert from_json({"$array": {"dtype": "f4", "shape": [0, 1 << 30], "data": ""}}).size == 0
    with pytest.raises(UserError, match="without numbers may have at most"):
        from_json({"$array": {"dtype": "f4", "shape": [1 << 15, 1 << 15, 0], "data": ""}})


def test_a_dtype_in_json_cannot_crash_its_reader() -> None:
    script = """
from plesio.errors import UserError
from plesio.values.json_values import from_json
for dtype in ("M8[s/0]", "i4,m8[D/0]", "(2,)M8[s/0]", "M8", "O"):
    try:
        from_json({"$array": {"dtype": dtype, "shape": [0], "data": ""}})
    except UserError as error:
        print(error)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=120, check=True)
    assert done.stdout.count("dtype must be a type of number") == 5


def noon_in(zone: str) -> Any:
    return decode(msgspec.msgpack.encode(msgspec.msgpack.Ext(layout.DATETIME, f"2026-01-01T12:00+05:00 {zone}".encode())))


@pytest.mark.parametrize("zone", ["../../../etc/localtime", "/etc/localtime", "Europe", "Mars/Olympus", "leapseconds"])
def test_a_datetime_with_a_false_time_zone_is_refused(zone: str) -> None:
    with pytest.raises(ValueRefused):
        noon_in(zone)


def test_a_datetime_keeps_its_instant_if_the_sender_has_other_rules_for_its_zone() -> None:
    assert noon_in("Europe/Berlin").isoformat() == "2026-01-01T08:00:00+01:00"


def test_another_librarys_time_zone_is_refused_only_if_its_offset_changes() -> None:
    assert decode(encode(datetime(2026, 1, 1, tzinfo=tz.tzoffset("", 3600)))) == datetime(2026, 1, 1, tzinfo=HOUR_AHEAD)
    with pytest.raises(CannotSend, match="daylight saving time"):
        encode([datetime(2026, 1, 1, tzinfo=tz.tzstr("EST5EDT"))])


@pytest.mark.parametrize("code", [layout.TUPLE, layout.PAIRS, layout.SET, layout.FROZENSET])
@pytest.mark.parametrize("array", [("|S0", [100_000], b""), ("<U1", [2], b"\xff" * 8)])
def test_an_array_cannot_pose_as_the_items_of_a_container(code: int, array: tuple[Any, ...]) -> None:
    pack, extension = msgspec.msgpack.encode, msgspec.msgpack.Ext
    with pytest.raises(ValueRefused, match="Expected `array`"):
        decode(pack(extension(code, pack(extension(layout.ARRAY, pack([0, *array]))))))


def test_a_command_does_not_print_all_rows_of_an_empty_array() -> None:
    assert plain([np.zeros((1000, 0)), torch.zeros(1000, 0), np.ones((2, 1))]) == [[], [], [[1], [1]]]
    assert plain([np.zeros((2, 0, 4)), torch.zeros(1, 0)]) == [[[], []], [[]]]
