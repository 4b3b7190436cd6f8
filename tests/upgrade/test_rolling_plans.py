"""Plans are the same whichever release plans, responds or shows them. Part of the long suite `upgrade`."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml
from covey.testing import Cluster
from support.declared.stores import PLUGIN
from support.nodes.fake_packages import put_package
from upgrade.mixed_cluster import CURRENT, bootstrap, join, nodes_of, run_released
from upgrade.releases import PREVIOUS

pytestmark = [pytest.mark.long, pytest.mark.cluster]


def write(path: Path, content: str | None) -> str:
    resources = {"account": {"class": "Account", "values": {"Name": "new", "Content": content}}} if content else {}
    path.write_text(yaml.safe_dump({"covey": 1, "resources": resources}))
    return str(path)


def plan(cluster: Cluster, file: str) -> tuple[Any, ...]:
    """Return what the only row says, which must be the same for each node and each command."""
    summaries = set()
    for node in cluster:
        for version in (CURRENT, PREVIOUS):
            result = run_released(
                version, node, "cluster", "apply", file, "--prune", "--undefine", "--plan", "-o", "json"
            )
            assert result.returncode == 0, result.stderr
            (row,) = json.loads(result.stdout)["data"]["node_changes"]
            assert row["nodes"] == ["n1", "n2"]
            summaries.add((row["action"], row.get("is_irreversible", False), row.get("removal_note", row["note"])))
    (summary,) = summaries
    return summary


def test_both_releases_mark_the_same_steps_as_irreversible(tmp_path: Path) -> None:
    put_package(tmp_path, "covey-stores", {"stores/__init__.py": PLUGIN}, {"accounts": "stores:Accounts"})
    with nodes_of(CURRENT, PREVIOUS, isolation="inline") as cluster:
        for node in cluster:
            node.environment["PYTHONPATH"] = str(tmp_path)
            node.file.write_text(node.file.read_text().replace("controllers: {", "controllers: {accounts: {}, "))
        bootstrap(cluster[1])
        join(cluster[1], cluster[2])
        cluster[1].wait("the class", lambda found: len(found["items"]) > 1, ask=("resources", "classes"))
        first, other, empty = (write(tmp_path / f"{each}.yaml", each) for each in ("first", "other", None))

        def apply(file: str) -> None:
            options = ("--prune", "--undefine", "--yes", "--allow-irreversible")
            assert (result := cluster[1].covey("cluster", "apply", file, *options)).code == 0, result

        assert plan(cluster, first) == ("define", False, "")
        apply(first)
        assert plan(cluster, empty)[:2] == ("undefine", False)
        apply(empty)
        action, is_irreversible, note = plan(cluster, first)
        assert (action, is_irreversible) == ("define", False) and "returns from its saved copy" in note
        assert plan(cluster, other)[:2] == ("define", True)
        apply(other)
        assert plan(cluster, empty)[:2] == ("undefine", True)
