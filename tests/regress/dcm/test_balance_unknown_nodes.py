"""A balance chose a node that its target did not know, failed, and chose it again the next time. And `covey node define
--wait` waited in vain for a node that stayed in its other cluster."""

from __future__ import annotations

import json
from contextlib import closing

from covey.testing import Answer, Cluster

POOLS = "covey: 1\npools: {{p: {{nodes: [n3, n4], clusters: {{lab: 0, {}: 1}}}}}}\n"


def moved(answer: Answer) -> list[str]:
    """Return the warnings that tell how a node comes over."""
    return [each for each in json.loads(answer.out)["warnings"] if "`covey node move --to night`" in each]


def test_a_node_is_defined_at_once_and_goes_where_it_is_defined() -> None:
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
            made = first.covey("-o", "json", "node", "define", *node.joining(), "--number", str(node.number), "--wait")
            assert (made.code, moved(made)) == (0, []), made

        made = other.covey("-o", "json", "node", "define", *third.joining(), "--number", "30", "--wait")
        assert (made.code, made.data["number"]) == (0, 30), made
        (told,) = moved(made)
        assert "n3 remains in the cluster lab" in told

        pools = first.file.with_name("pools.yaml")
        pools.write_text(POOLS.format("nigth"))
        wrong = first.covey("-o", "json", "cluster", "balance", str(pools), "--plan")
        assert (wrong.code, wrong.error["hint"]) == (4, "they are defined to: lab, night")
        pools.write_text(POOLS.format("night"))
        done = first.covey("-o", "json", "cluster", "balance", str(pools), "--apply")
        moves = [(move["name"], move["state"]) for move in done.data["moves"]]
        assert (done.code, moves) == (0, [("n3", "done")]), done
        assert "n4 cannot go to night" in done.out
        away = first.covey("-o", "json", "node", "online", "n3")
        assert away.error["message"] == "node 3 is in the cluster night", "not only that it cannot be reached"
