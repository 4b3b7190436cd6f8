"""The core runs from a copy of the package that lacks the management features, and refuses one where they are broken.

Whatever is tested here runs in a new interpreter, because the test's own has imported the whole package.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from covey.config import cluster_secret
from covey.testing import Cluster
from support.nodes.fake_packages import put_controller, put_example

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("core-alone")]

ROOT = Path(__file__).parents[2]
MISSING = "error[core.not_implemented]: this command needs covey's management features, which are not installed\n"

PROGRAM = """
import sys
import covey

def double(number: int) -> int:
    return 2 * number

first, second, third = (covey.connect_sync(state) for state in sys.argv[1:])
with first, second, third:
    with second.serve("numbers", {"double": double}):
        print("call", first.call("numbers", "double", number=2, node="n2"))
    with third.queue("numbers").work(double):
        print("job", first.queue("numbers").put(3).result(timeout=60))
    with first.lock("numbers", value="n1"):
        print("lock", third.lock_holder("numbers").value)
    first.call("resources", "define", cls="Note", values={"Name": "tea", "Text": "green"}, of_node=2)
    print("notes", [row["node"] for row in first.call("resources", "ls", cls="Note")["items"]])
"""

PLUGIN_TEST = """
pytest_plugins = ["covey.testing"]

def test_a_controller_learns_the_members_and_that_nothing_is_declared(node):
    assert [row["key"] for row in node.call("resources", "ls", cls="Peer")["items"]] == [{"Index": 1}]
"""

DISCOVERY = 'yield covey.Found("Peer", key={"Index": len(self.node.members() + self.node.declared("Peer"))})'


def copy_package(site: Path, *left_out: str) -> dict[str, str]:
    """Copy covey into a directory, with its bytecode. Return the variables that make Python use the copy."""
    for name in ("apps", "bus", "cli", "components", "config", "controllers", "plugins"):
        shutil.copytree(ROOT / name, site / "covey" / name, ignore=shutil.ignore_patterns(*left_out))
    for module in ROOT.glob("*.py"):
        shutil.copy2(module, site / "covey")
    return {"PYTHONPATH": str(site)}


def run_python(environment: dict[str, str], *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-P", *map(str, arguments)]
    return subprocess.run(
        command, env=os.environ | environment, capture_output=True, text=True, timeout=120, check=False
    )


def run_covey(environment: dict[str, str], *words: str | Path) -> subprocess.CompletedProcess[str]:
    return run_python(environment, "-c", "import sys; from covey.cli import run; sys.argv[0] = 'covey'; run()", *words)


@pytest.fixture(scope="module")
def core(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The environment of a covey without `management/`, and with the controller `notes`."""
    directory = tmp_path_factory.mktemp("core")
    site = put_example(directory / "site", ROOT / "examples" / "controller-notes")
    return copy_package(site, "management") | {"COVEY_NOTES": str(directory / "{node}")}


@pytest.fixture(scope="module")
def trio(core: dict[str, str]) -> Iterator[Cluster]:
    """Three such nodes, which form a cluster from their files."""
    with closing(Cluster(3, isolation="inline", environment=core, fresh=True)) as cluster:
        cluster_secret.create(cluster.folder / "secret")
        section = f"cluster: {{name: shop, servers: ['{cluster[1].address}'], secret: {{file: secret}}}}\n"
        cluster[1].file.write_text(cluster[1].file.read_text().replace("isolation: inline", "isolation: process"))
        for node in cluster:
            node.file.write_text(node.file.read_text() + section)
            node.start()
        cluster.wait_online()
        cluster.wait_ready()
        yield cluster


def test_a_call_a_job_a_lock_and_a_controller_are_served_and_shown_in_the_tap(
    core: dict[str, str], trio: Cluster
) -> None:
    used = run_python(core, "-c", PROGRAM, *(node.state for node in trio))
    assert used.stdout.splitlines() == ["call 4", "job 6", "lock n1", "notes [2]"], used.stderr
    tap = run_covey(core, "--state", trio[1].state, "tap", "--node", "all", "--last", "5m", "--brief", "--routine")
    for shown in (
        r"client-\d+ > numbers@n2 +double +ok",
        r"client-\d+@n3 > numbers +job \w+ +done",
        r"client-\d+ > registry +lease_grant +ok",  # A lock is a key with a lease.
        r"> controller\.notes\S* +define +ok",
    ):
        assert re.search(shown, tap.stdout), tap


def test_networks_and_the_names_of_nodes_change_without_a_history(trio: Cluster) -> None:
    trio[1].call("dcm", "network_define", name="storage")
    assert "storage" in [network["name"] for network in trio[1].call("dcm", "network_ls")]
    assert trio[1].call("dcm", "node_modify", number=3, name="spare")["name"] == "spare"


@pytest.mark.parametrize("command", ["failover ls", "cluster history", "condition ls"])
def test_a_command_that_needs_a_missing_feature_fails_with_one_line(
    core: dict[str, str], trio: Cluster, command: str
) -> None:
    """The first lacks a module, and the others a method of the DCM and of the Resource Manager."""
    failed = run_covey(core, "--state", trio[1].state, *command.split())
    assert (failed.returncode, failed.stdout, failed.stderr) == (1, "", MISSING)


def test_a_misspelt_method_is_not_blamed_on_the_missing_features(core: dict[str, str], trio: Cluster) -> None:
    assert "bus.no_verb" in run_covey(core, "--state", trio[1].state, "call", "dcm", "typo").stderr


def test_every_command_has_its_help_and_its_completion(core: dict[str, str]) -> None:
    program = """
import click
from covey.cli.root import root

def visit(command, parent):
    context = click.Context(command, parent)
    assert command.get_help(context)
    for item in command.shell_complete(context, ""):
        print(item.value)
        visit(command.get_command(context, item.value), context)

visit(root, None)
"""
    visited = run_python(core, "-c", program)
    assert visited.returncode == 0, visited.stderr
    assert {"lab", "up", "failover", "apply"} <= set(visited.stdout.split())


def test_the_fixtures_for_plugins_run_a_node(core: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "test_plugin.py").write_text(PLUGIN_TEST)
    put_controller(tmp_path / "site", "peer", DISCOVERY)
    environment = core | {"PYTHONPATH": f"{core['PYTHONPATH']}:{tmp_path / 'site'}"}
    tested = run_python(environment, "-m", "pytest", "-q", "--rootdir", tmp_path, tmp_path)
    assert "1 passed" in tested.stdout, tested.stdout


@pytest.mark.parametrize("missing", ["hooks.py", "health.yaml"])
def test_a_feature_that_cannot_be_imported_stops_the_node(tmp_path: Path, missing: str) -> None:
    """A file that is missing inside a feature must not be taken for the absence of the features."""
    with closing(Cluster(1, environment=copy_package(tmp_path, missing), fresh=True)) as cluster:
        cluster[1].start()
        assert cluster[1].wait_end() == 1
        assert "management features are installed, but cannot be loaded" in cluster[1].log.read_text()
        assert not cluster[1].state.exists()
