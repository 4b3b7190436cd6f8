"""A balance moves a node only to a cluster that it is defined to, and `node define --wait` does not wait for a node
that stays in another cluster.
"""

import json
from contextlib import closing

import pytest
from covey.testing import Answer, Cluster

pytestmark = pytest.mark.system

POOLS = "covey: 1\npools: {{p: {{nodes: [n3, n4], clusters: {{lab: 0, {}: 1}}}}}}\n"


def move_warnings(result: Answer) -> list[str]:
    """Return the warnings that explain how to move the node."""
    return [warning for warning in json.loads(result.out)["warnings"] if "`covey node move --to night`" in warning]


def test_a_define_returns_without_moving_and_a_balance_moves_only_defined_nodes() -> None:
    with closing(Cluster(4, isolation="inline")) as cluster:
        for node in cluster:
            node.start()
        for node in cluster:
            node.wait_up()
        first, other, third, fourth = cluster
        for founder, name in ((first, "lab"), (other, "night")):
            founder.call("dcm", "cluster_define", name=name)
            founder.wait_online()
        for node in (third, fourth):
            defined = first.covey(
                "-o", "json", "node", "define", *node.joining(), "--number", str(node.number), "--wait"
            )
            assert (defined.code, move_warnings(defined)) == (0, []), defined

        defined = other.covey("-o", "json", "node", "define", *third.joining(), "--number", "30", "--wait")
        assert (defined.code, defined.data["number"]) == (0, 30), defined
        (warning,) = move_warnings(defined)
        assert "n3 remains in the cluster lab" in warning

        pools = first.file.with_name("pools.yaml")
        pools.write_text(POOLS.format("nigth"))
        wrong = first.covey("-o", "json", "cluster", "balance", str(pools), "--plan")
        assert (wrong.code, wrong.error["hint"]) == (4, "they are defined to: lab, night")
        pools.write_text(POOLS.format("night"))
        done = first.covey("-o", "json", "cluster", "balance", str(pools), "--apply")
        moves = [(move["name"], move["state"]) for move in done.data["moves"]]
        assert (done.code, moves) == (0, [("n3", "done")]), done
        assert "n4 cannot go to night" in done.out
        refused = first.covey("-o", "json", "node", "online", "n3")
        assert refused.error["message"] == "node n3 is in the cluster night", "the error names the other cluster"
