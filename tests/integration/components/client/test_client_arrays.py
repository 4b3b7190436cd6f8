"""How numpy arrays travel between clients, and what annotations make of them."""

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypedDict

import covey
import msgspec
import numpy as np
import pytest
import zmq
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from numpy.typing import NDArray
from pydantic import BaseModel, Field, RootModel
from support.bus.local_broker import local

pytestmark = pytest.mark.slow

__all__ = ["local"]  # A fixture.

ARRAYS = [
    np.arange(6, dtype=np.uint16).reshape(2, 3),
    np.arange(24, dtype=">i4").reshape(2, 3, 4).T[::2],
    np.array([2**63 + 1], np.uint64),
    np.array([0.1, np.nan, -np.inf], np.float32),
    np.array([1 + 2j]),
    np.array([True, False]),
    np.array(["a", "äö"]),
    np.array([b"a\0b", b""]),
    np.array(["2026-01-31", "NaT"], "datetime64[ns]"),
    np.array([90], "timedelta64[s]"),
    np.array(1.5, np.float16),
    np.empty((1000, 0, 3), np.int8),
]
PIXELS = ARRAYS[0]


@dataclass
class Frame:
    pixels: NDArray[np.uint16]
    levels: list[int]
    extra: Any


class FrameModel(BaseModel, arbitrary_types_allowed=True):
    pixels: NDArray[np.uint16]
    levels: list[int]
    extra: Any


class FrameStruct(msgspec.Struct):
    pixels: NDArray[np.uint16]
    levels: list[int]
    extra: Any


class FrameDict(TypedDict):
    pixels: NDArray[np.uint16]
    levels: list[int]
    extra: Any


class FrameTuple(NamedTuple):
    pixels: NDArray[np.uint16]
    levels: list[int]
    extra: Any


@dataclass
class Page[T]:
    content: T


class Grey(BaseModel, arbitrary_types_allowed=True):
    kind: Literal["grey"] = "grey"
    data: NDArray[np.uint8] = Field(alias="Data")


class Depth(BaseModel, arbitrary_types_allowed=True):
    kind: Literal["depth"] = "depth"
    data: NDArray[np.float32] = Field(alias="Data")


@pytest.fixture
async def bus(folder: Path) -> AsyncIterator[covey.Connection]:
    handlers = {"echo": lambda **arguments: arguments["value"]}
    async with run_broker(BrokerSettings(f"{folder}/run")), covey.connect(folder) as bus, bus.serve("v", handlers):
        yield bus


def assert_same(received: Any, sent: Any) -> None:
    assert type(received) is np.ndarray
    assert (received.dtype, received.shape, received.tobytes()) == (sent.dtype, sent.shape, sent.tobytes())
    assert received.flags.writeable
    assert received.flags.aligned


async def receive_as(bus: covey.Connection, annotation: Any, value: Any) -> Any:
    """Return what a handler gets for a value, after checking that `call_as` returns the same."""
    received = []

    def take(value):
        received.append(value)

    take.__annotations__["value"] = annotation
    async with bus.serve("typed", {"take": take}):
        await bus.call("typed", "take", value=value)
    assert repr(await bus.call_as(annotation, "v", "echo", value=value)) == repr(received[0])
    return received[0]


async def test_an_array_keeps_its_dtype_shape_and_bytes_in_calls_events_and_streams(bus: covey.Connection) -> None:
    def frames():
        yield from ARRAYS

    async with bus.serve("camera", {"frames": frames}), bus.stream("camera", "frames") as stream:
        streamed = [array async for array in stream]
    async with bus.subscribe("frames") as events:
        for array in ARRAYS:
            await bus.publish("frames", {"nested": [array]})
        published = [(await anext(events)).body["nested"][0] for _ in ARRAYS]
    for sent, item, body in zip(ARRAYS, streamed, published, strict=True):
        assert_same(item, sent)
        assert_same(body, sent)
        assert_same(await receive_as(bus, np.ndarray, sent), sent)
        assert_same(await receive_as(bus, Any, sent), sent)


@pytest.mark.parametrize("record", [Frame, FrameModel, FrameStruct, FrameDict, FrameTuple])
async def test_each_field_of_a_record_gets_the_form_that_it_asks_for(bus: covey.Connection, record: Any) -> None:
    for pixels in (PIXELS, PIXELS.astype(float), PIXELS.tolist()):
        fields = {"pixels": pixels, "levels": np.array([2**62 + 1]), "extra": PIXELS}
        sent = list(fields.values()) if record is FrameTuple else fields
        (received,) = await receive_as(bus, list[record] | None, [sent])
        expected = record(pixels=PIXELS, levels=[2**62 + 1], extra=PIXELS)
        assert repr(received) == repr(expected)
        assert repr(await receive_as(bus, record, expected)) == repr(expected)


@pytest.mark.parametrize(
    ("annotation", "sent", "expected"),
    [
        (list[list[int]], PIXELS, [[0, 1, 2], [3, 4, 5]]),
        (list, np.ones(1), [1.0]),
        (Sequence[str], np.array(["a", "bc"]), ["a", "bc"]),
        (tuple[float, NDArray[np.int8]], [np.array(0.5), [1]], (0.5, np.int8([1]))),
        (dict[str, list[bool]], {"a": np.array([True])}, {"a": [True]}),
        (list[NDArray[np.uint8]], PIXELS[:1], [np.uint8([0, 1, 2])]),
        (Page[list[float]], {"content": np.ones(1)}, Page([1.0])),
        (Page[NDArray[np.int8]], {"content": [1]}, Page(np.int8([1]))),
        (RootModel[list[int]], np.array([2**63 + 1], np.uint64), RootModel[list[int]]([2**63 + 1])),
        (NDArray[np.uint64], [2**63 + 1, 0], np.uint64([2**63 + 1, 0])),
        (NDArray[np.float64], np.float32([np.nan, 0.5]), np.array([np.nan, 0.5])),
        (NDArray[np.floating], np.float32([1]), np.float32([1])),
        (NDArray[np.floating], np.int8([1]), np.array([1.0])),
        (NDArray[np.uint8], [], np.uint8([])),
        (np.ndarray, [["a"], ["bc"]], np.array([["a"], ["bc"]])),
        (NDArray[np.uint8] | None, None, None),
        (NDArray[np.int8 | np.float32], np.array([0.5]), np.float32([0.5])),
        (NDArray[np.uint8] | list[int], [1], [1]),
        (NDArray[np.uint8] | list[int], np.uint8([1]), np.uint8([1])),
        (NDArray[np.uint8] | NDArray[np.float32], np.float32([1]), np.float32([1])),
        (Grey | Depth, {"kind": "depth", "Data": np.uint8([1])}, Depth(Data=np.float32([1]))),
    ],
)
async def test_an_annotation_converts_without_loss(
    bus: covey.Connection, annotation: Any, sent: Any, expected: Any
) -> None:
    assert repr(await receive_as(bus, annotation, sent)) == repr(expected)


async def test_a_conversion_that_would_change_a_value_is_refused(bus: covey.Connection) -> None:
    for annotation, sent in [
        (NDArray[np.uint16], ["a"]),
        (NDArray[np.uint16], ["1"]),
        (NDArray[np.uint16], np.array(["1"])),
        (NDArray[np.uint16], [70_000]),
        (NDArray[np.uint16], np.array([70_000])),
        (NDArray[np.uint16], [0.5]),
        (NDArray[np.uint16], "text"),
        (NDArray[np.uint64], np.array([-1])),
        (NDArray[np.int64], np.array([np.nan])),
        (NDArray[np.int64], np.array([2.0**63])),
        (NDArray[np.bool_], [float("nan")]),
        (NDArray[np.float64], np.uint64([2**63 + 1])),
        (NDArray[np.float64], [2**53 + 1]),
        (NDArray[np.float64], [None]),
        (NDArray[np.float64], np.array([1j])),
        (NDArray[np.float32], np.array([0.1])),
        (NDArray[np.integer], np.array([1], "timedelta64[s]")),
        (np.ndarray, [[1], [1, 2]]),
        (np.ndarray, [1, "a"]),
        (np.ndarray, [2**53 + 1, 0.5]),
        (np.ndarray, ["a" * 10_000, *[""] * 10_000]),
        (list[int], np.array([0.5])),
        (list[int], np.array([1], "datetime64[ns]")),
        (list[list[int]], np.empty((10**8, 0))),
        (Grey, {"Data": np.array([256])}),
    ]:
        with pytest.raises(covey.BadArguments):
            await receive_as(bus, annotation, sent)
        with pytest.raises(covey.Malformed):
            await bus.call_as(annotation, "v", "echo", value=sent)
    with pytest.raises(covey.BadArguments, match=r"int64 cannot be .* of uint8 without loss - at `\$.value.Data`"):
        await receive_as(bus, Grey, {"Data": np.array([256])})


async def test_describe_calls_an_array_an_array(bus: covey.Connection) -> None:
    def invert(pixels: NDArray[np.uint8]) -> NDArray[np.uint8]:
        return ~pixels

    async with bus.serve("image", {"invert": invert}):
        (method,) = [each for each in await bus.call("image", "describe") if each["verb"] == "invert"]
    assert method["arguments"]["properties"]["pixels"] == method["result"] == {"type": "array"}


async def test_scalars_and_masked_arrays_arrive_as_plain_data(bus: covey.Connection) -> None:
    values = [np.int64(1), np.float32(0.5), np.float64(2.5), np.bool_(True), np.str_(""), np.ma.array([1], mask=[1])]
    assert repr(await bus.call("v", "echo", value=values)) == "[1, 0.5, 2.5, True, '', [None]]"
    for value in (np.datetime64(1, "ns"), np.longdouble(1), np.complex64(1)):
        with pytest.raises(covey.UsageError, match="register_type"):
            await bus.call("v", "echo", value=value)


async def test_an_array_that_cannot_be_sent_is_refused_at_once(bus: covey.Connection) -> None:
    for dtype in (object, np.longdouble, "i4, f8", "T"):
        with pytest.raises(covey.UsageError, match=r"an array of the dtype .* cannot be sent"):
            await bus.call("v", "echo", value=np.zeros(1, dtype))
    with pytest.raises(covey.TooLarge, match="an array of 8000000000000 bytes"):
        await bus.call("v", "echo", value=Page(np.broadcast_to(0.5, 10**12)))


async def test_a_malformed_array_fails_its_own_call(bus: covey.Connection) -> None:
    pointers = msgspec.msgpack.Ext(78, msgspec.msgpack.encode(["|O8", [1], bytes(8)]))
    with pytest.raises(covey.BadArguments, match=r"invalid array: the dtype '\|O8' is not supported"):
        await bus.call("v", "echo", value=pointers)
    async with bus.serve("bad", {"get": lambda: pointers}):
        with pytest.raises(covey.Malformed, match="invalid array"):
            await bus.call("bad", "get")
    other = msgspec.msgpack.Ext(1, b"x")
    assert await bus.call("v", "echo", value=other) == other


async def test_a_json_client_gets_lists_and_can_send_them_back(local: Any) -> None:
    def read_dtype(pixels: NDArray[np.uint16]) -> str:
        return str(pixels.dtype)

    req = local.socket(zmq.REQ, "bus")
    async with local.bus.serve("camera", {"grab": lambda: {"pixels": PIXELS}, "read_dtype": read_dtype}):
        await req.send_multipart([b"camera.grab"])
        _, frame = await req.recv_multipart()
        assert frame == b'{"pixels":[[0,1,2],[3,4,5]]}'
        await req.send_multipart([b"camera.read_dtype", frame])
        assert await req.recv_multipart() == [b"ok", b'"uint16"']


type Image = np.ndarray[tuple[int, int], np.dtype[np.uint16]]


class Photo(BaseModel, arbitrary_types_allowed=True):
    image: np.ndarray[tuple[int, int], np.dtype[np.uint16]]


@pytest.mark.parametrize("line", [PIXELS[0], [1, 2]])
def test_an_array_with_another_number_of_dimensions_is_refused(line: Any) -> None:
    def show(image: Image, photo: Photo, open_ended: np.ndarray[tuple[int, *tuple[int, ...]], Any]) -> None: ...

    validator = covey.HandlerSignature(show).body_validator
    assert validator("image")(PIXELS).shape == validator("photo")({"image": PIXELS}).image.shape == (2, 3)
    assert validator("open_ended")(line).ndim == 1
    for name, body in [("image", line), ("photo", {"image": line})]:
        with pytest.raises(covey.BadArguments, match="Expected a 2-dimensional array, got a 1-dimensional one"):
            validator(name)(body)
