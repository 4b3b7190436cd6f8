"""The hints for a lost key file must work. A new key is generated only if no cluster knows the old one."""

import re
import shlex
from contextlib import closing
from pathlib import Path

import pytest
from covey.bus.transport.keys import load_keys
from covey.testing import Cluster, Node

pytestmark = pytest.mark.system


def quoted_commands(hint: str) -> list[list[str]]:
    """Return the commands quoted in a hint."""
    return [shlex.split(command) for command in re.findall("`(.+?)`", hint)]


def follow_hint(node: Node, hint: str) -> None:
    """Run the commands of a hint that belong on the node itself."""
    for program, *words in quoted_commands(hint):
        if program == "mv":
            Path(words[0]).rename(words[1])
        elif words[1] != "undefine":
            assert node.covey(*words).code == 0


def test_a_node_that_was_never_defined_gets_a_new_key() -> None:
    with closing(Cluster(1, isolation="inline")) as cluster:
        node = cluster[1]
        lost_key = load_keys(node.key).public
        node.key.unlink()
        checked = node.covey("config", "check", str(node.file))
        assert (checked.code, "`covey node init FILE`" in checked.out) == (10, True), checked
        created = node.covey("-o", "json", "node", "init", str(node.file))
        assert (created.code, created.data["written"], created.data["key"]) == (0, True, load_keys(node.key).public), (
            created
        )
        assert created.data["key"] != lost_key
        assert "generated a new key" in created.err

        node.start()
        node.wait_up()
        node.key.unlink()
        refused = node.covey("-o", "json", "node", "init", str(node.file))  # The daemon still uses the old key.
        assert (refused.code, refused.error["code"]) == (5, "dcm.already_running")
        assert not node.key.exists()


def test_defined_node_gets_no_new_key_and_the_hint_restores_it() -> None:
    with closing(Cluster(2, isolation="inline")) as cluster:
        cluster.up()
        first, second = cluster
        second.key.unlink()
        for _ in range(2):  # First while the node runs, then after it has stopped.
            refused = second.covey("-o", "json", "node", "init", str(second.file))
            assert (refused.code, refused.error["code"]) == (10, "security.key_missing"), refused
            assert "lab" in refused.error["message"]
            assert not second.key.exists()
            second.kill()
        (undefine,) = (words[1:] for words in quoted_commands(refused.error["hint"]) if "undefine" in words)
        assert first.covey(*undefine).code == 0
        follow_hint(second, refused.error["hint"])
        second.start()
        second.wait_up()
        assert first.covey("node", "define", *second.joining(), "--wait").code == 0
        cluster.wait_online()
