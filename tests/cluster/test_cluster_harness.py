"""`covey.testing` with real daemons: the `Node` API that plugin authors use, and the detection of leaked processes."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from covey.testing import Cluster
from support.nodes.fake_packages import put_controller

pytestmark = pytest.mark.cluster


def test_a_node_offers_a_connection_commands_and_waits_that_time_out(reusable: Callable[[int, str], Cluster]) -> None:
    node = reusable(2, "inline")[1]

    async def greet() -> list[str]:
        async with node.connect() as bus:
            result = await bus.call("registry", "put", key="/app/greeting", value="hello")
            return [bus.node.name, str(result["succeeded"])]

    assert asyncio.run(greet()) == ["n1", "True"]
    assert node.covey("registry", "get", "/app/greeting").out == "hello\n"
    assert node.covey("-o", "json", "registry", "get", "/app/nothing").error["code"] == "registry.not_found"
    with pytest.raises(AssertionError, match=r"registry\.not_found"):
        _ = node.covey("-o", "json", "registry", "get", "/app/nothing").data
    with pytest.raises(AssertionError, match="waited for an impossible condition"):
        node.wait("an impossible condition", lambda _: False, 0.2)


def test_a_leaked_process_is_reported_and_killed(nodes: Callable[..., Cluster], tmp_path: Path) -> None:
    # With another process group and environment, the node does not recognise it as the controller's.
    leak = 'subprocess.Popen(["/bin/sleep", "600"], process_group=0, env={})'
    put_controller(
        tmp_path,
        "stray",
        f'open(os.environ["STRAY"], "x").write(str({leak}.pid)); return []',
        before="import subprocess",
    )
    pid_file = tmp_path / "pid"
    node = nodes(1, "process", environment={"PYTHONPATH": str(tmp_path), "STRAY": str(pid_file)})[1]
    node.start()
    node.wait_up()
    node.call("dcm", "cluster_define", name="lab")
    node.wait("the controller to start its process", lambda _: pid_file.exists() and pid_file.read_text() != "")
    leaked_pid = int(pid_file.read_text())
    assert node.processes()[leaked_pid] == "sleep"
    with pytest.raises(AssertionError, match=f"left processes running.*{leaked_pid}"):
        node.kill()
    assert leaked_pid not in node.processes()
    node.kill()
