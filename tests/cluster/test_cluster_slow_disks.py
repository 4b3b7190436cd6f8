"""Three real registry servers whose disks are all slow."""

from contextlib import closing
from pathlib import Path
from typing import Any

from covey.testing import Cluster
from support.nodes.fake_packages import put_controller

SLOW_SYNCS = """
def slowed(sync):
    def wait_and_sync(descriptor):
        if os.path.exists({switch!r}):
            time.sleep(0.16)
        sync(descriptor)
    return wait_and_sync

os.fsync, os.fdatasync = slowed(os.fsync), slowed(os.fdatasync)
"""
"""Part of a controller's module, which delays every sync of an inline node while a file exists."""


def test_a_killed_primary_is_replaced_and_the_slow_disks_are_named(tmp_path: Path) -> None:
    switch = tmp_path / "slow"
    put_controller(tmp_path, "brake", "return []", before=SLOW_SYNCS.format(switch=str(switch)))
    environment = {"PYTHONPATH": str(tmp_path)}
    with closing(Cluster(3, isolation="inline", servers=3, environment=environment)) as cluster:
        cluster.up()
        primary = cluster.wait_voting(1, 2, 3)["primary"]
        survivors = [node for node in cluster if node is not cluster[primary]]
        switch.touch()
        cluster[primary].kill()

        def has_new_primary(status: Any) -> bool:
            return bool(status["writable"]) and status["primary"] != primary

        survivors[0].wait("a new primary", has_new_primary, ask=("registry", "status"))
        survivors[0].call("registry", "put", key="/app/slow", value=1)

        report = survivors[0].covey("doctor").out
        metrics = survivors[0].covey("metrics", "--once").out
        for node in survivors:
            assert f"the disk of {node.name} is slow" in report
            assert f'covey_registry_write_seconds{{name="{node.name}"}}' in metrics
        switch.unlink()
