"""Text names the right node in a cluster whose nodes n1, n2 and n3 have the numbers 1, 3 and 2."""

import re
from contextlib import closing

import pytest
from covey.testing import Cluster
from support.nodes import output_schema  # noqa: F401  (validates all `run_covey` output against its schema)

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("node_names")]

NUMBERS = {"n1": 1, "n2": 3, "n3": 2}


@pytest.fixture(scope="module")
def node():
    with closing(Cluster(3, isolation="inline")) as cluster:
        first, *others = cluster
        for each in cluster:
            each.start()
        for each in cluster:
            each.wait_up()
        first.call("dcm", "cluster_define", name="lab")
        first.wait_online()
        for other in others:
            first.define(other, name=other.name, number=NUMBERS[other.name])
        assert first.covey("cluster", "wait-for", "ready", "--timeout", "3m").code == 0
        yield first


def names_in(node, *words):
    """Return the node names in a command's text."""
    answer = node.covey("-o", "table", *words)
    assert answer.code == 0, answer
    assert not re.search(r"@[23]\b|#[23]\b|\bnode [23]\b", answer.out), answer.out
    return set(re.findall(r"\bn[123]\b", answer.out))


def test_a_listing_has_the_name_and_the_number(node) -> None:
    rows = node.covey("-o", "json", "resource", "ls", "Host").data
    assert {row["node_name"]: row["node"] for row in rows} == NUMBERS
    assert names_in(node, "resource", "ls", "Host", "--node", "n2") == {"n2"}


def test_a_recording_keeps_the_names(node, tmp_path) -> None:
    recording = str(tmp_path / "n2.pcapng")
    assert node.covey("ping", "dcm@n2").code == 0
    assert node.covey("tap", "snap", recording, "--node", "n2").code == 0
    assert names_in(node, "tap", "read", recording, "--topic", "dcm.ping", "--source", "*@n1") == {"n1", "n2"}
