"""A program of the previous release watches a class with `scope: cluster`. Part of long suite `upgrade`."""

import json
import subprocess
from pathlib import Path

import pytest
from covey.testing import Node
from support.waiting import block_until
from upgrade.mixed_cluster import CURRENT, PYTHONS, form_with_three_servers, nodes_of
from upgrade.releases import PREVIOUS

pytestmark = pytest.mark.long

WATCHER = """
import asyncio, covey

async def main():
    async with covey.connect() as bus:
        async for change in bus.resources.watch("Entry"):
            print(change.type, change.row.attributes["Value"], flush=True)

asyncio.run(main())
"""


def add_class(node: Node, value: Path) -> None:
    """Give a node an `exec` class whose one resource has the content of a file."""
    text = {"type": "string", "kind": "persistent"}
    entry = {
        "version": 1,
        "scope": "cluster",
        "key": ["Name"],
        "attributes": {"Name": text, "Value": text},
        "discover": {"every": "1s"},
        "exec": {"discover": ["cat", str(value)]},
    }
    options = json.dumps({"options": {"classes": {"Entry": entry}}})
    node.file.write_text(node.file.read_text().replace("controllers: {", f"controllers: {{exec: {options}, "))


def write(path: Path, value: str) -> None:
    path.with_suffix(".new").write_text(json.dumps([{"Name": "www", "Value": value}]))
    path.with_suffix(".new").replace(path)


def test_a_released_watcher_sees_nothing_vanish_when_the_actor_is_killed(tmp_path: Path) -> None:
    value, output = tmp_path / "value", tmp_path / "output"
    write(value, "a")
    with nodes_of(CURRENT, CURRENT, CURRENT, isolation="process") as cluster, output.open("w") as file:
        for node in cluster:
            add_class(node, value)
        form_with_three_servers(cluster)
        (status,) = cluster[1].wait("an actor", lambda rows: rows and rows[0]["node"], ask=("resources", "actors"))
        actor = cluster[status["node"]]
        other = next(node for node in cluster if node is not actor)
        command = [PYTHONS[PREVIOUS], "-Pc", WATCHER]
        with subprocess.Popen(command, env=other.environment, stdout=file) as watcher:
            try:
                block_until(output.read_text, "the first listing")
                actor.kill()
                for text in "bc":
                    write(value, text)
                    block_until(lambda text=text: f"changed {text}" in output.read_text(), f"the value {text}")
            finally:
                watcher.kill()
        kinds = [line.split()[0] for line in output.read_text().splitlines()]
        assert [kind for kind in kinds if kind != "changed"] == ["appeared"]
