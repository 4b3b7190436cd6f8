"""Each controller and each component has a directory that other users cannot enter."""

import gc
import stat
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from covey.components.daemon.process.test_harness import HostedCluster
from covey.testing import FakeNode, clock, cluster
from support.nodes.fake_components import SERVE, put_component, source
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

CONTROLLER = """\
import covey

class Vault(covey.Controller):
    def __init__(self):
        (self.node.data / "token").write_text("of the controller")

    def describe(self):
        return {}

    def discover(self):
        return []
"""


def read_mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.slow
@pytest.mark.usefixtures("instant_threads")
def test_a_nodes_plugins_have_private_directories_of_their_own(
    cluster: Callable[..., HostedCluster], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    main = '(context.data / "token").write_text("of the component")\n' + SERVE.replace("VALUE", "str(context.data)")
    put_component(tmp_path, "keeper", source("keeper", main))
    put_package(tmp_path, "covey-vault", {"covey_vault/__init__.py": CONTROLLER}, {"vault": "covey_vault:Vault"})
    try:
        parent = Path(cluster()[1].call("keeper", "get")).parent
    finally:
        for name in ("covey_keeper", "covey_vault"):
            sys.modules.pop(name, None)
    tokens = {path.parent.name: path.read_text() for path in parent.glob("*/token")}
    assert tokens == {"keeper": "of the component", "vault": "of the controller"}
    assert {read_mode(path) for path in (parent, *parent.iterdir())} == {0o700}


def test_a_directory_that_a_user_has_created_becomes_private(tmp_path: Path) -> None:
    directory = tmp_path / "plugin-data" / "spool"
    directory.mkdir(parents=True)
    directory.parent.chmod(0o755)
    assert FakeNode(state=str(tmp_path), plugin="spool").data == directory
    assert read_mode(directory.parent) == 0o700


def test_a_node_without_a_state_directory_has_a_temporary_one() -> None:
    node = FakeNode()
    file = node.data / "token"
    file.write_text("kept")
    assert (node.data / "token").read_text() == "kept"
    del node
    gc.collect()
    assert not file.parents[2].exists()
