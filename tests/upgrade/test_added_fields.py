"""A node of the previous release reads a stored value with this release's optional fields as if it lacked them."""

import json
import subprocess
from pathlib import Path

import msgspec
import pytest
from covey.bus import codec
from covey.bus.capture import record
from covey.bus.capture.capture_file import Segments
from covey.bus.routine import WAITING
from covey.components.client.queues.bodies import compress
from covey.components.management.declared.node.execution.journal import decode_records, encode_records
from covey.components.management.declared.node.state.record import Record
from covey.components.queue.origin import Origin
from covey.components.queue.stored_job import StoredJob
from covey.controllers.builtin.file.location import Snapshot
from covey.controllers.builtin.file.store import Store
from support.bus.samples import tap_state
from upgrade.mixed_cluster import PYTHONS
from upgrade.releases import PREVIOUS

pytestmark = pytest.mark.long

REWRITE_JOURNAL = """
import sys
from covey.components.management.declared.node.execution.journal import decode_records, encode_records

sys.stdout.buffer.write(encode_records(decode_records(sys.stdin.buffer.read())))
"""

READ_JOB = """
import json, sys
from covey.plugins.builtin.queue.records import decode_job, unpack_data

print(unpack_data(decode_job(json.load(sys.stdin), 1, 0.0).data).body)
"""

READ_COPY = """
import pathlib, sys
from covey.controllers.builtin.file.store import Store

store = Store(pathlib.Path(sys.argv[1]))
sys.stdout.buffer.write(store.find_copy("/motd", store.identify("/motd", "file", b"edited")).data)
"""


def test_the_previous_release_ignores_the_mark_of_an_earlier_original() -> None:
    journal = encode_records({"Box": {"1-a": Record(name="shop", has_earlier_original=True)}})
    rewritten = subprocess.check_output([PYTHONS[PREVIOUS], "-Pc", REWRITE_JOURNAL], input=journal)
    assert rewritten != journal
    assert decode_records(rewritten) == {"Box": {"1-a": Record(name="shop")}}


def test_the_previous_release_ignores_the_origin_of_a_job() -> None:
    job = StoredJob(compress(codec.encode_item("tea")), origin=Origin("shop@1", "trace"))
    body = subprocess.check_output([PYTHONS[PREVIOUS], "-Pc", READ_JOB], input=msgspec.json.encode(job))
    assert body == b"tea\n"


def test_the_previous_release_finds_the_copy_of_a_removed_file(tmp_path: Path) -> None:
    store = Store(tmp_path)
    store.record_change("/motd", None, store.identify("/motd", "file", b"declared"))
    copy = store.record_change("/motd", Snapshot("file", 0o644, data=b"edited"))
    assert copy.suffix == ".removed"
    assert subprocess.check_output([PYTHONS[PREVIOUS], "-Pc", READ_COPY, tmp_path]) == b"edited"


def test_the_previous_release_reads_a_recording_with_traffic_classes(tmp_path: Path) -> None:
    body = codec.encode_item({"item": "tea"})
    addressing = ("client-1@1", "shop", "shop.wait")
    request = record.Record(10.0, 1, "out", "request", *addressing, 1, "trace", len(body), body, declared_class=WAITING)
    path = tmp_path / "calls.pcapng"
    segments = Segments(path)
    segments.open({1: tap_state(1)})
    segments.write(request)
    segments.close()
    command = [PYTHONS[PREVIOUS], "-Pm", "covey.cli", "tap", "read", path, "--payload", "-o", "json"]
    first = json.loads(subprocess.check_output(command).splitlines()[0])
    assert (first["topic"], first["body"]) == ("shop.wait", {"item": "tea"})
