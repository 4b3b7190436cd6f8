"""Runs tshark with the script from `covey tap dissector` on valid and damaged recordings."""

import json
import os
import random
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from covey.bus import codec
from covey.bus.capture import pcapng
from covey.bus.capture.capture_file import Segments
from covey.bus.capture.record import Record
from covey.bus.messages import Envelope, Kind, Role
from covey.bus.transport.compression import compress
from support.bus.samples import tap_state

TSHARK = shutil.which("tshark")
needs_tshark = pytest.mark.skipif(TSHARK is None, reason="the package tshark is not installed")

FULL_ENVELOPE = Envelope(
    Kind.REQUEST,
    ids=(7, 2**60 + 1),
    source="client-3@1",
    destination="registry@2",
    topic="registry.put",
    count=2,
    cluster="c1",
    role=Role.ADMIN,
    uid=1000,
    budget=2,
    sequence=3,
    compressed=True,
    welcome=True,
    causes=("a#1", "b#2"),
    request_ids=("x", "y"),
    key="00ff",
    lost=5,
    headers=({"tenant": "a"}, {"note": "x\ny"}),
)


@pytest.fixture
def home() -> Iterator[Path]:
    """Create a world-readable home for tshark, since some versions ignore scripts when run as root."""
    with tempfile.TemporaryDirectory(prefix="covey-tshark-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


def tshark(home: Path, *words: str) -> str:
    credentials = {"user": 65534, "group": 65534, "extra_groups": []} if os.geteuid() == 0 else {}
    env = {"PATH": os.environ["PATH"], "HOME": str(home), "LC_ALL": "C.UTF-8"}
    assert TSHARK
    result = subprocess.run(
        [TSHARK, *words], cwd=home, env=env, capture_output=True, check=False, timeout=60, **credentials
    )
    assert (result.returncode, result.stderr) == (0, b"")
    assert b"Lua Error" not in result.stdout
    return result.stdout.decode(errors="replace")  # Wireshark 4.0 can truncate a replacement character.


def packet(envelope: Envelope | bytes, body: bytes = b"", keep: int | None = None) -> bytes:
    """Return the pcapng block of an encoded message, truncated to `keep` bytes."""
    head = envelope if isinstance(envelope, bytes) else codec.encode_envelope(envelope)
    data = len(head).to_bytes(2) + head + body
    return pcapng.packet(pcapng.Packet(0, 20.0, data[:keep], len(data), "in"))


def record(kind: str, at: float, route: tuple[str, str], value: Any, **fields: Any) -> Record:
    data = codec.encode_item(value)
    return Record(at, 1, "out", kind, *route, "registry.put", 7, "client-3@1#7", len(data), **{"body": data, **fields})


def write_recording(path: Path, records: list[Record], *blocks: bytes) -> None:
    segments = Segments(path)
    segments.open({1: tap_state()})
    for message in records:
        segments.write(message)
    segments.close()
    with path.open("ab") as file:
        file.write(b"".join(blocks))
    path.chmod(0o644)


def test_the_script_has_every_field_of_the_envelope(covey) -> None:
    result = covey("tap", "dissector")
    assert result.exit_code == 0 and result.stdout.isascii()
    script_fields = re.findall(r'^    {name = "(\w+)"', result.stdout, re.MULTILINE)
    script_fields += re.findall(r'"covey\.(header)"', result.stdout)
    assert [name.removesuffix("s") for name in Envelope.__struct_fields__ if name not in BATCH_FIELDS] == script_fields
    envelope = json.loads(covey("-o", "json", "tap", "dissector").stdout)
    assert envelope["schema"] == "covey/tap.dissector/1"
    assert envelope["data"] == result.stdout


BATCH_FIELDS = ("abouts", "which", "run", "earlier", "at", "reading_role")
"""Envelope fields that recordings do not contain: those of a batch, its source's counters, and the read-only mark."""


VALUES = {
    "key": "/app/greeting",
    "value": b"hello",
    "numbers": [1, 200, 70_000, 2**40, 2**64 - 1, -1, -100, -30_000, -(2**31), -(2**40), 0.1, 1e300],
    "others": [None, True, False, "", "a\0b\x1bü", "gr\x1bün", b"\xff\x00", {}],
    "text": "x" * 200,
    "long": "y" * 70_000,
    "many": dict.fromkeys(range(20), 0),
    "body": codec.encode_item({"within": 1}),
}

EXPECTED_TREE = f"""\
key: /app/greeting
value: hello
numbers [12]
1
200
70000
1099511627776
18446744073709551615
-1
-100
-30000
-2147483648
-1099511627776
0.1
1e+300
others [8]
null
true
false

a\\x00b\\x1b\\xc3\\xbc
gr\\x1bün
ff 00
[0]
text: {"x" * 200}"""


@pytest.mark.system
@needs_tshark
def test_tshark_shows_envelopes_bodies_and_damage(covey, home: Path) -> None:
    plugins = home / ".local/lib/wireshark/plugins"  # The help text names this directory.
    plugins.mkdir(parents=True)
    (plugins / "covey.lua").write_text(covey("tap", "dissector").stdout)
    request_route, reply_route = ("client-3@1", "registry"), ("registry@1", "client-3@1")
    large = codec.encode_item("z" * 9000)
    packed, compressed = compress(large)
    assert compressed
    records = [
        record("request", 10.0, request_route, VALUES, budget=2.5),
        record("reply", 10.0025, reply_route, {"revision": 5}),
        record("event", 11.0, request_route, None, body=packed, compressed=True),
        record("event", 11.0, request_route, "x" * 98, body=None),
    ]
    event = Envelope(Kind.EVENT, source="dcm@1", topic="dcm.x")
    batch_envelope = Envelope(Kind.EVENT, source="dcm@1", topic="dcm.x", count=2)
    envelope_bytes = len(codec.encode_envelope(event)) + 2
    blocks = [
        packet(batch_envelope, codec.join_items([codec.encode_item({"a": 1}), codec.encode_item("b")])),
        packet(batch_envelope, codec.encode_item([1])),
        packet(event, codec.encode_item({"a": 1, "b": "long"}), keep=envelope_bytes + 6),
        packet(event, keep=envelope_bytes - 20),
        packet(event, keep=1),
        packet(event, b"\x91" * 5000),
        packet(event, codec.encode_item([0] * 20_000)),
        packet(event, b"\x01\x02"),
        packet(event, b"\xc1"),
        packet(b"\x09\x90"),
        packet(b"\x02\x90"),
        packet(b"\x02\x91\xa1x"),
        packet(b"\x02\x91" + codec.encode_item(1.5)),
        packet(b"\x02" + codec.encode_item([Kind.EVENT, [], "dcm@1", "", "dcm.x"]), b"\x01"),
    ]
    write_recording(home / "a.pcapng", records, *blocks)
    text = tshark(home, "-2", "-r", "a.pcapng", "-V", "-O", "covey")
    packets = [
        re.sub(r"^ +", "", frame, flags=re.MULTILINE) for frame in re.split(r"^Frame \d+: .*\n", text, flags=re.M)
    ]
    _, state, request, reply, compressed_event, without_body, batch, *damaged, older = packets

    assert state.startswith("covey message, evt bus@1 tap.state\nKind: event\n") and "\nWelcome: True\n" in state
    assert "\nnode [6]\nnumber: 1\nname: n1\n" in state
    assert request.startswith(
        "covey message, req client-3@1 > registry registry.put\nKind: request\nId: 7\nSource: client-3@1\n"
        "Destination: registry\nTopic: registry.put\nBudget: 2.5\nCause: client-3@1#7\n"
        "Request id or traffic class: plain\n[Response in: 3]\nBody, "
    )
    assert f"\n{EXPECTED_TREE}\n" in request and "yyy" in request
    assert "\nmany [20]\n0: 0\n1: 0\n" in request and request.endswith("\nbody [1]\nwithin: 1\n\n")
    assert "\n[Response to: 2]\n[Response time: 0.002500000 seconds]\nBody, 11 B\nrevision: 5\n" in reply
    assert f"\nBody, {len(packed)} B: compressed by lz4, {len(large)} B without that\n" in compressed_event
    assert "\nBody, 100 B: it was not recorded\n" in without_body
    assert batch.endswith("\nCount: 2\nBody, 7 B\nitem 1 [1]\na: 1\nitem 2: b\n\n")
    for output, message in zip(
        damaged,
        (
            "Error/Malformed): the envelope says that it has 2 items",
            f"Error/Malformed): it ends at byte {envelope_bytes + 6} and should go on",
            f"Error/Malformed): it ends at byte {envelope_bytes - 20} and should go on",
            "Error/Malformed): it ends at byte 1 and should go on to byte 2 ",
            "Error/Malformed): more than 64 values within one another",
            "Note/Undecoded): more than 10000 values",
            f"Error/Malformed): the body ends at byte {envelope_bytes + 1}, the packet at byte {envelope_bytes + 2}",
            f"Error/Malformed): byte {envelope_bytes} begins no value: 0xc1",
            "Error/Malformed): protocol version 9; this script reads 2",
            "Error/Malformed): this is no envelope",
            "Error/Malformed): kind: x is of another type",
            "Error/Malformed): kind: 1.5 is of another type",
        ),
        strict=True,
    ):
        assert f"[Expert Info ({message}" in output
    assert "\na: 1\n" in damaged[1], "values before the damage are shown"
    assert older.startswith("covey message, evt dcm@1 dcm.x\n") and older.endswith("\nBody, 1 B\n1\n\n")


@pytest.mark.system
@needs_tshark
def test_every_field_is_filterable_and_damage_causes_no_lua_error(covey, home: Path) -> None:
    (home / "covey.lua").write_text(covey("tap", "dissector").stdout)
    rng = random.Random(1)
    head, body = codec.encode_envelope(FULL_ENVELOPE), codec.encode_item(VALUES | {"long": ""})
    damaged = []
    for _ in range(1000):
        data = bytearray(head + body)
        for _ in range(rng.randint(1, 3)):
            data[rng.randrange(len(data) if rng.random() < 0.5 else len(head))] = rng.randrange(256)
        damaged.append(packet(bytes(data[: len(head)]), bytes(data[len(head) :]), keep=rng.choice([None, 50, 200])))
    write_recording(home / "a.pcapng", [], packet(FULL_ENVELOPE), *damaged)
    names = [name.removesuffix("s") for name in Envelope.__struct_fields__ if name not in BATCH_FIELDS]
    field_options = [word for name in names for word in ("-e", f"covey.{name}")]
    options = ["-X", "lua_script:covey.lua", "-r", "a.pcapng", "-T", "fields"]
    display_filter = (
        'covey.kind == "request" && covey.topic contains "registry" && covey.id == 7 && covey.cause == "b#2"'
    )
    lines = tshark(home, *options, "-Y", f"{display_filter} && frame.number == 2", *field_options).splitlines()
    assert [line.split("\t") for line in lines] == [
        [
            *("request", "7,1152921504606846977", "client-3@1", "registry@2", "registry.put", "2", "c1", "admin"),
            *("1000", "2", "3", "1", "1", "a#1,b#2", "x,y", "00ff", "5", "tenant: a,note: x\\x0ay"),
        ]
    ]
    everything = tshark(home, *options, "-e", "frame.number", "-e", "_ws.expert.message", "-e", "covey.body")
    assert everything.count("\n") == 1002


@pytest.mark.system
@needs_tshark
def test_tshark_reads_on_after_a_large_message(covey, home: Path) -> None:
    (home / "covey.lua").write_text(covey("tap", "dissector").stdout)
    route = ("client-3@1", "registry")
    write_recording(home / "a.pcapng", [record("request", 10.0, route, value) for value in ("x" * 300_000, "next")])
    _, after = tshark(home, "-X", "lua_script:covey.lua", "-r", "a.pcapng", "-O", "covey").split("too large for")
    assert "next" in after.split()
