"""The slow stop of the primary goes unnoticed. `tests/ha/test_maintenance_cases.py` has the full form."""

import os
import signal
import time

import pytest
from support.failover.flags import Flags, handed
from support.nodes.workload import Workload

pytestmark = pytest.mark.cluster


@pytest.mark.extended
def test_a_primary_hands_over_first_and_serves_jobs_until_its_service_has_stopped(nodes) -> None:
    cluster = nodes(3, servers=3, hardware=True)
    flags = Flags(cluster)
    try:
        cluster.up()
        status = cluster[1].call("registry", "status")
        leaving = cluster[status["primary"]]
        heir, other = (node for node in cluster if node is not leaving)
        definition = flags.file(nodes=[leaving.name, heir.name], lease="10m")
        assert heir.covey("failover", "define", definition, "-o", "json").data
        flags.wait(heir, "running", leaving.name)
        flags.journal()
        with Workload({node.name: node.state for node in cluster}, interval=0.2) as workload:
            workload.wait_for_progress(leaving.name, heir.name, other.name)
            started = time.monotonic()
            delay = cluster.folder / f"delay-stop.{leaving.name}.b"
            delay.touch()
            os.kill(leaving.pid, signal.SIGTERM)

            def has_successor(status) -> bool:
                return status["writable"] and status["primary"] != leaving.number

            heir.wait("another primary", has_successor, ask=("registry", "status"))
            workload.wait_for_progress(leaving.name, heir.name, other.name)
            cluster.wait_voting(leaving.number, ask=heir.number)
            assert flags.journal() == []

            delay.unlink()
            assert leaving.wait_end() == 0
            flags.wait(heir, "running", heir.name)
            assert flags.journal() == handed(leaving.name, heir.name)
            states = {node["name"]: node["state"] for node in heir.call("dcm", "node_assess")}
            assert states[leaving.name] == "offline"
            leaving.start()
            leaving.wait_online()
            workload.judge(started, leaving.name)
    finally:
        flags.close()
