"""The layout of an array, and how arrays are shown."""

import sys
import tracemalloc
from typing import Any

import msgspec
import numpy as np
import pytest
from covey.bus import codec
from covey.bus.capture.redaction import Redaction
from covey.bus.values import registered_types
from covey.bus.values.arrays.layout import MIN_LONG_BYTES, Layout
from covey.bus.values.arrays.packing import decode_as_layouts, decode_plain, read_layout
from covey.cli.core.output import format_value, to_plain
from covey.cli.tap.model.payload import format_plain
from covey.errors import TooLarge

pytestmark = pytest.mark.slow


def test_the_documented_layout_ends_with_the_bytes_and_is_read_without_a_copy() -> None:
    item = codec.encode_item(np.array([[1, 2]], "<u2"))
    assert item.hex(" ") == "c7 0e 4e 93 a3 3c 75 32 92 01 02 c4 04 01 00 02 00"
    assert decode_as_layouts(item).data.obj is item


@pytest.mark.parametrize("size", [MIN_LONG_BYTES - 1, MIN_LONG_BYTES, 300_000])
def test_spliced_arrays_have_the_bytes_that_msgspec_writes(size: int) -> None:
    frame = np.random.default_rng(1).integers(0, 256, size, np.uint8)
    transposed = np.arange(2 * size, dtype=">u4").reshape(2, size).T
    masked = np.ma.masked_less(frame, 9)
    for value in (frame, [frame, frame], {"a": transposed, "b": [frame[:3], b"x", frame[::-1], masked], "c": 1}):
        assert codec.encode_with_secrets(value) == codec.encode(value)


def test_a_large_array_is_copied_once_and_may_then_change() -> None:
    frame = np.ones(4_000_000, np.uint8)
    tracemalloc.start()
    try:
        item = codec.encode_with_secrets({"frame": frame, "number": 1})
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1.1 * frame.nbytes
    frame[:] = 2
    assert (decode_plain(item)["frame"] == 1).all()


def test_a_large_array_keeps_its_registered_form(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(registered_types.conversions, np.ndarray, registered_types.Conversion(len, None))
    assert decode_plain(codec.encode_with_secrets(np.zeros(MIN_LONG_BYTES))) == MIN_LONG_BYTES


def test_large_arrays_that_cannot_be_sent_are_refused() -> None:
    half = np.zeros(codec.MAX_BODY_BYTES // 2, np.uint8)
    for value in ([half, half], np.zeros(codec.MAX_BODY_BYTES + 1, np.uint8)):
        with pytest.raises(TooLarge):
            codec.encode_with_secrets(value)
    with pytest.raises(TypeError, match="dtype object"):
        codec.encode_with_secrets(np.zeros(MIN_LONG_BYTES, object))


@pytest.mark.parametrize("dtype", ["?", "i1", ">u2", "i4", "u8", "f2", ">f4", "f8", "S3", "U3", ">U3"])
def test_lists_are_the_same_without_numpy(dtype: str) -> None:
    for shape in [(), (0,), (4,), (2, 3, 4), (2, 0, 3), (0, 2), (1, 1, 1)]:
        array = np.arange(np.prod(shape, dtype=int)).reshape(shape).astype(dtype)
        assert repr(read_layout(array).to_list()) == repr(array.tolist())


@pytest.mark.parametrize(
    "fields",
    [
        ["|O8", [1], bytes(8)],
        ["|V8", [1], bytes(8)],
        ["<f16", [1], bytes(16)],
        ["=u2", [1], bytes(2)],
        ["<u2\n", [1], bytes(2)],
        ["|S0", [10**6], b""],
        ["<u2", [2], bytes(3)],
        ["<u2", [-1], bytes(2)],
        ["<u2", [1] * 65, bytes(2)],
        ["<u2", [2**62, 2**62, 0], b""],
        ["<U1", [1], b"\xff" * 4],
        ["<u2", [1], "ab"],
        ["<u2", [1]],
        None,
    ],
)
def test_a_malformed_layout_is_refused(fields: Any) -> None:
    item = msgspec.msgpack.encode(msgspec.msgpack.Ext(78, msgspec.msgpack.encode(fields)))
    with pytest.raises(ValueError, match="invalid array"):
        decode_plain(item)


def test_the_tap_shows_the_dtype_and_shape_even_if_the_bytes_look_like_a_sensitive_field() -> None:
    frame = np.zeros((1080, 1920), np.uint16)
    frame[0, :2] = np.frombuffer(b"cls!", np.uint16)
    shown, _ = Redaction()(codec.encode_item({"frame": frame, "password": "a"}), False)
    assert format_plain(decode_as_layouts(shown)["frame"]) == "uint16[1080, 1920]"
    redaction = Redaction()
    redaction.hide_arguments("camera.put", ["password"])
    shown, _ = redaction(codec.encode_item({"frame": frame, "password": "hunter2"}), False, "camera.put")
    assert b"hunter2" not in shown
    names = [str(Layout(dtype, (2,), memoryview(b""))) for dtype in ("|b1", "<c16", "<U3", "<M8[ns]")]
    assert names == ["bool[2]", "complex128[2]", "U3[2]", "datetime64[ns][2]"]


def test_commands_print_lists_except_for_a_large_array_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    value = {"small": np.array([np.nan]), "large": np.zeros(101, np.int8), "complex": np.array([1j])}
    packed = codec.decode_body(codec.encode_item(value))
    assert to_plain(value) == to_plain(packed) == {"small": [None], "large": [0] * 101, "complex": "complex128[1]"}
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert format_value(value) == '{"small": [null], "large": "int8[101]", "complex": "complex128[1]"}'
