"""`covey config check` said of a lost key file that `covey node init` makes one, and that one that `covey config check`
names the mistake. A key is made anew only while no cluster knows the node by the old one; else the advice must work."""

from __future__ import annotations

import re
import shlex
from contextlib import closing
from pathlib import Path

from covey.bus.transport.keys import load_keys
from covey.testing import Cluster, Node


def commands(hint: str) -> list[list[str]]:
    """Return what a hint says to type."""
    return [shlex.split(each) for each in re.findall("`(.+?)`", hint)]


def follow(node: Node, hint: str) -> None:
    """Do what a hint says on a node itself."""
    for program, *words in commands(hint):
        if program == "mv":
            Path(words[0]).rename(words[1])
        elif words[1] != "undefine":
            assert node.covey(*words).code == 0


def test_a_node_that_was_never_defined_gets_a_new_key() -> None:
    with closing(Cluster(1, isolation="inline")) as cluster:
        node = cluster[1]
        lost = load_keys(node.key).public
        node.key.unlink()
        told = node.covey("config", "check", str(node.file))
        assert (told.code, "`covey node init FILE`" in told.out) == (10, True), told
        made = node.covey("-o", "json", "node", "init", str(node.file))
        assert (made.code, made.data["written"], made.data["key"]) == (0, True, load_keys(node.key).public), made
        assert made.data["key"] != lost
        assert "generated a new key" in made.err

        node.start()
        node.wait_up()
        node.key.unlink()
        refused = node.covey("-o", "json", "node", "init", str(node.file))  # it runs, and has the old key in hand
        assert (refused.code, refused.error["code"]) == (5, "dcm.already_running")
        assert not node.key.exists()


def test_one_that_a_cluster_knows_does_not_and_the_advice_leads_back() -> None:
    with closing(Cluster(2, isolation="inline")) as cluster:
        cluster.up()
        first, second = cluster
        second.key.unlink()
        for _ in range(2):  # while it runs, and afterwards
            refused = second.covey("-o", "json", "node", "init", str(second.file))
            assert (refused.code, refused.error["code"]) == (10, "security.key_missing"), refused
            assert "lab" in refused.error["message"]
            assert not second.key.exists()
            second.kill()
        (undefine,) = (words[1:] for words in commands(refused.error["hint"]) if "undefine" in words)
        assert first.covey(*undefine).code == 0
        follow(second, refused.error["hint"])
        second.start()
        second.wait_up()
        assert first.covey("node", "define", *second.joining(), "--wait").code == 0
        cluster.wait_online()
