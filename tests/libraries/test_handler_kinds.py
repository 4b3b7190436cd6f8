"""Handlers of every kind use the libraries of real programs. With polars installed, they also use that."""

from importlib.util import find_spec

import covey
import pytest
from support.manual import ROOT
from support.recipes import COVEY_RUN, running
from support.waiting import TIMEOUT_SECONDS, block_until

pytestmark = pytest.mark.cluster

KINDS = ["method", "event", "durable", "job", "schedule"]
KINDS += [f"async_{kind}" for kind in KINDS] + ["isolated_job"]
ORDER = {"count": 3, "shop": "https://shop.example/"}
EXPECTED = {"pydantic": "shop.example", "text": "<b>", "child": "SIGTERM"}
EXPECTED |= dict.fromkeys(("django", "sqlalchemy", "numpy", "gevent", "pool"), 6)


def send(bus: covey.SyncConnection, kind: str, order: dict[str, object]) -> None:
    if kind.endswith("method"):
        bus.call("libraries", kind, order=order)
    elif kind.endswith("job"):
        bus.queue(kind).put(order).result(TIMEOUT_SECONDS)
    elif not kind.endswith("schedule"):
        bus.publish(kind, order, durable=kind.endswith("durable"))


def test_each_kind_of_handler_works_with_each_library(node, tmp_path) -> None:
    expected = EXPECTED
    code = (ROOT / "tests/support/library_app.py").read_text()
    if find_spec("polars"):
        code = code.replace("USES_POLARS = False", "USES_POLARS = True")
        expected = EXPECTED | {"polars": 1}
    with running(code, COVEY_RUN, node, tmp_path, "is ready") as process, covey.connect_sync(node.state) as bus:

        def read_results() -> dict[str, object]:
            return {entry.key.removeprefix("/app/"): entry.value for entry in bus.registry.ls("/app/")}

        invalid_order = ORDER | {"count": -5}
        with pytest.raises(covey.BadArguments, match="greater than 0"):
            send(bus, "method", invalid_order)
        for kind in ("async_job", "isolated_job"):
            job = bus.queue(kind).put(invalid_order)
            block_until(lambda job=job: "greater than 0" in str(job.info().error))
        for kind in KINDS:
            send(bus, kind, ORDER)
        block_until(lambda: len(read_results()) == len(KINDS))
        assert read_results() == dict.fromkeys(KINDS, expected)
        assert process.poll() is None
        process.terminate()
        assert process.wait(TIMEOUT_SECONDS) == 0
