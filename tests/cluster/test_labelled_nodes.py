"""Labels and `call_all` with real daemons that hang, die and restart."""

import os
import signal

import covey
from covey.testing import running_cluster

WEB = {"role": "web"}


def test_call_all_reports_a_hung_and_a_dead_node_without_a_quorum() -> None:
    with running_cluster(3, labels={1: WEB, 3: WEB}) as (server, dead, caller):
        dead.kill()
        os.kill(server.pid, signal.SIGSTOP)
        answer = caller.covey("call", "dcm", "version", "--label", "role=web", "--timeout", "2s", "-o", "json")
        assert answer.code == 1
        assert list(answer.data["n1"]) == ["error"]
        assert answer.data["n3"] == {"result": covey.__version__}
        with covey.connect_sync(caller.state) as bus:
            outcomes = bus.call_all("dcm", "version", timeout=2)
        assert [isinstance(each, covey.CoveyError) for each in outcomes.values()] == [True, True, False]

        mistyped = caller.covey("call", "dcm", "version", "--label", "role=wbe")
        assert mistyped.code == 4
        assert "did you mean role=web?" in mistyped.err


def test_labels_outlast_a_crash_of_the_dcm_and_follow_an_edit_while_stopped() -> None:
    with running_cluster(isolation="process") as (node,):
        node.write_labels(WEB)
        assert node.covey("reload").code == 0
        boot_id = node.call("dcm", "node_show")["boot_id"]
        os.kill(next(pid for pid, name in node.processes().items() if "dcm" in name), signal.SIGKILL)
        node.wait("a new boot", lambda shown: shown["boot_id"] != boot_id, ask=("dcm", "node_show"))
        assert node.wait_online()["nodes"][0]["labels"] == WEB

        node.stop()
        node.write_labels({"role": "db"})
        node.start()
        node.wait_online()
        assert "role=db" in node.covey("node", "ls").out
