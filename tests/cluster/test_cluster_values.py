"""numpy arrays and typed registry values, through real nodes and the commands."""

import json
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import covey
import msgspec
import numpy as np
import psutil
import pytest
from covey.testing import Cluster
from numpy.typing import NDArray
from pydantic import BaseModel

pytestmark = pytest.mark.cluster
Bus = covey.SyncConnection

PIXELS = np.arange(6, dtype=np.uint16).reshape(2, 3)
NOON = datetime(2026, 1, 31, 12, 0, 0, 1, tzinfo=UTC)

RECEIVER = """
import sys, covey
if sys.argv[2] == "absent":
    sys.modules["numpy"] = None
with covey.connect_sync(sys.argv[1]) as bus:
    assert bus.call("camera", "ping") and not sys.modules.get("numpy")
    print(repr(bus.call("camera", "grab")), bus.call_as(list[list[float]], "camera", "grab"))
"""


class Calibration(BaseModel):
    at: datetime
    gains: dict[int, float]


@dataclass
class Record:
    calibration: Calibration
    by_number: dict[int, float]
    by_time: dict[datetime, dict[float, int]]


@pytest.fixture
def bus(shared: Cluster) -> Iterator[Bus]:
    with covey.connect_sync(shared[1].state) as bus:
        yield bus


def test_a_job_keeps_its_arrays_and_no_daemon_imports_numpy(cluster: Any) -> None:
    def double(body: Any) -> Any:  # An annotation would turn a list into an array again.
        return {"doubled": body * 2}

    nodes = cluster(2, isolation="inline")
    for number in (1, 2):  # One of the two passes each request on to the dispatcher.
        with covey.connect_sync(nodes[number].state) as bus, bus.queue("frames").work(double):
            job = bus.queue("frames").put(PIXELS)
            assert repr(job.result(timeout=30)) == repr({"doubled": PIXELS * 2})
            assert job.result_as(dict[str, list[list[int]]]) == {"doubled": [[0, 2, 4], [6, 8, 10]]}
            shown = nodes[number].covey("queue", "show", "frames", job.id)
            assert '{"doubled": [[0, 2, 4], [6, 8, 10]]}' in shown.out
            with pytest.raises(covey.BadArguments, match="invalid array"):
                bus.queue("frames").put(msgspec.msgpack.Ext(78, b"\x90"))
    for number in (1, 2):
        assert not [each.path for each in psutil.Process(nodes[number].pid).memory_maps() if "numpy" in each.path]


def test_a_receiver_imports_numpy_for_the_first_array_or_else_gets_lists(shared: Cluster, bus: Bus) -> None:
    with bus.serve("camera", {"grab": lambda: PIXELS[:1]}):
        for numpy, expected in [("installed", "array([[0, 1, 2]], dtype=uint16)"), ("absent", "[[0, 1, 2]]")]:
            command = [sys.executable, "-c", RECEIVER, str(shared[1].state), numpy]
            assert subprocess.check_output(command, text=True, timeout=60) == f"{expected} [[0.0, 1.0, 2.0]]\n"
        assert shared[1].covey("call", "camera", "grab", "-o", "json").data == [[0, 1, 2]]


def test_the_registry_stores_models_with_times_and_numeric_keys_and_arrays_as_json(bus: Bus) -> None:
    calibration = Calibration(at=NOON, gains={1: 0.5})
    for value in (calibration, Record(calibration, {-2: 1.0}, {NOON: {0.5: 1}})):
        bus.registry.put("/app/values/typed", value, ttl="30s")
        assert bus.registry.get("/app/values/typed").value_as(type(value)) == value
    bus.registry.txn(then=[{"op": "put", "key": "/app/values/typed", "value": [calibration, PIXELS]}])
    entry = bus.registry.get("/app/values/typed")
    assert entry.value == [{"at": "2026-01-31T12:00:00.000001Z", "gains": {"1": 0.5}}, PIXELS.tolist()]
    assert repr(entry.value_as(tuple[Calibration, NDArray[np.uint16]])[1]) == repr(PIXELS)
    bus.registry.delete("/app/values/typed")


def test_text_from_the_command_line_is_read_as_the_type_that_it_spells(shared: Cluster, bus: Bus) -> None:
    key = "/app/values/flag"
    assert "stored as text; use --json to store it as a boolean" in shared[1].covey("registry", "put", key, "false").err
    assert bus.registry.get(key).value == "false"
    assert bus.registry.get(key).value_as(bool) is False
    with bus.registry.watch(key) as changes:
        assert next(iter(changes)).value_as(bool) is False
    for words in (["hello"], ["--json", json.dumps(False)]):
        assert not shared[1].covey("registry", "put", key, *words).err
    bus.registry.delete(key)
