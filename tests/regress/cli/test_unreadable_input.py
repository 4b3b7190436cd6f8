"""Missing or unreadable local files and malformed arguments get specific errors."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from covey.bus.messages import NodeInfo
from covey.cli.core.session import _check_cluster
from covey.cli.registry.commands import _parse_json
from covey.components.daemon.process import supervisor
from covey.components.dcm.network.resolver import resolve_endpoint
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.store import Store
from covey.errors import CoveyError, LocalDamaged, NotFound, UsageError, WrongCluster


@pytest.fixture
def store(tmp_path: Path) -> Store:
    store = Store(Layout(tmp_path))
    store.create_directories()
    return store


def test_missing_server_list_is_not_read_as_empty(store: Store) -> None:
    with pytest.raises(LocalDamaged, match=r"servers\.json is missing"):
        store.servers("a" * 32)
    with pytest.raises(LocalDamaged, match=r"nodes\.json is missing"):
        store.nodes("a" * 32)


def test_a_file_that_cannot_be_read_is_named(store: Store) -> None:
    store.layout.clusters_file.mkdir(parents=True)
    with pytest.raises(LocalDamaged, match=r"clusters\.json cannot be read: Is a directory"):
        store.clusters()


def test_missing_cluster_list_is_damage_if_a_definition_exists(store: Store) -> None:
    assert store.clusters().current is None
    directory = store.layout.cluster("a" * 32).configuration
    directory.mkdir(parents=True)
    (directory / "node.json").write_text("{}")
    with pytest.raises(LocalDamaged, match=rf"clusters\.json is missing.* {'a' * 32}"):
        store.clusters()


def test_state_directory_that_is_a_file_is_reported(tmp_path: Path) -> None:
    taken = tmp_path / "taken"
    taken.write_text("")
    with pytest.raises(CoveyError, match=r"cannot create the state directory .*taken: File exists"):
        supervisor.run(SimpleNamespace(node=SimpleNamespace(state_dir=str(taken))))


async def test_overlong_host_name_is_not_found() -> None:
    with pytest.raises(NotFound):
        await resolve_endpoint("a" * 300 + ":7400")


@pytest.mark.parametrize("cluster", ["", "other"])
def test_empty_or_other_cluster_option_does_not_match(cluster: str) -> None:
    bus: Any = SimpleNamespace(node=NodeInfo(1, "n1", "i", "c1", "lab", "b"))
    with pytest.raises(WrongCluster):
        _check_cluster(bus, cluster)
    _check_cluster(bus, None)


def test_deeply_nested_json_is_a_usage_error() -> None:
    with pytest.raises(UsageError):
        _parse_json("[" * 100_000)
