"""Nodes report why they wait, learn that they were undefined, and audit operations that a crash interrupted."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from covey.errors import CoveyError
from covey.testing import Cluster, Node, running_cluster

pytestmark = pytest.mark.system


@pytest.fixture
def stopped_pair() -> Iterator[Cluster]:
    """Two nodes that are not started."""
    with closing(Cluster(2, isolation="inline")) as cluster:
        yield cluster


def bootstrap(node: Node, name: str) -> None:
    node.start()
    node.wait_up()
    node.call("dcm", "cluster_define", name=name)
    node.wait_online()


def audit_entries_after_crash(node: Node, what: str) -> list[dict[str, Any]]:
    node.wait_end()
    del node.environment["COVEY_CRASH_AT"]
    node.start()
    node.wait_online()
    return list(node.call("dcm", "log_audit", select=f'what == "{what}"')["entries"])


def test_a_node_of_an_older_cluster_with_the_same_name_reports_the_remedy() -> None:
    with running_cluster(2) as (one, two):
        assert two.call("dcm", "node_verdict")["fix"] is None
        two.stop()
        assert one.covey("cluster", "undefine", "lab", "--yes", "--force", "--wait").code == 0
        one.call("dcm", "cluster_define", name="lab")
        new = one.wait_online()["id"]
        two.start()
        verdict = two.wait("its verdict", lambda result: result["code"] != "", ask=("dcm", "node_verdict"))
        assert (verdict["code"], verdict["action"]) == ("registry.wrong_cluster", "wait")
        assert "covey node forget" in verdict["fix"]
        assert verdict["fix"] in two.covey("doctor", "-o", "json").out
        assert two.covey("-o", "json", "registry", "get", "/nodes/1").error["code"] == "registry.wrong_cluster"
        defined = one.covey("node", "define", *two.joining(), "--wait")
        assert defined.code == 0 and new in defined.err


def test_a_node_that_is_online_in_another_cluster_erases_what_was_undefined(stopped_pair: Cluster) -> None:
    one, two = stopped_pair
    bootstrap(one, "day")
    bootstrap(two, "night")
    number = one.define(two)["number"]
    assert one.call("dcm", "node_undefine", number=number, timeout=30.0)["erased"]
    two.wait(
        "one cluster", lambda known: [cluster["name"] for cluster in known] == ["night"], ask=("dcm", "cluster_ls")
    )
    assert two.call("dcm", "cluster_status")["node_state"] == "online"


def test_a_define_is_audited_even_if_the_member_crashes(stopped_pair: Cluster) -> None:
    one, two = stopped_pair
    one.environment["COVEY_CRASH_AT"] = "d10"
    bootstrap(one, "lab")
    two.start()
    two.wait_up()
    with pytest.raises(CoveyError):
        one.define(two)
    (entry,) = audit_entries_after_crash(one, "node_define")
    assert (entry["outcome"], entry["with"]["address"]) == ("begun", two.address)


def test_an_id_replacement_is_audited_even_if_the_node_crashes_at_its_last_step(stopped_pair: Cluster) -> None:
    node, card = stopped_pair[1], stopped_pair.folder / "card"
    node.file.write_text(node.file.read_text().replace("generated", f"{{file: {card}}}"))
    card.write_text("old")
    bootstrap(node, "lab")
    node.stop()
    card.write_text("new")
    node.environment["COVEY_CRASH_AT"] = "r3"
    node.start()
    (entry,) = audit_entries_after_crash(node, "identity_replaced")
    assert entry["with"] == {"old": "old", "new": "new"}


def test_the_hint_for_an_unreachable_node_mentions_a_wrong_token(stopped_pair: Cluster) -> None:
    one, two = stopped_pair
    bootstrap(one, "lab")
    two.start()
    two.wait_up()
    with pytest.raises(CoveyError, match="`covey node prepare` on that node"):
        one.call("dcm", "node_define", address=two.address, token=one.prepared()["token"], timeout=30.0)
