"""The exit codes that scripts rely on, checked against real daemons."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from covey.testing import Cluster, Node

pytestmark = pytest.mark.cluster

CASES = [
    (4, "registry.not_found", ["registry", "get", "/app/no/such/key"]),
    (4, "core.not_found", ["node", "show", "n9"]),
    (4, "core.not_found", ["plugin", "why", "nobody"]),
    (4, "bus.no_service", ["ping", "nobody"]),
    (4, "bus.unknown_node", ["ping", "dcm@9"]),
    (4, "bus.unknown_node", ["tap", "--node", "9", "--for", "1s"]),
    (4, "bus.unknown_node", ["node", "online", "9"]),
    (4, "core.not_found", ["ping", "dcm@n9"]),
    (4, "core.not_found", ["registry", "define-server", "9"]),
    (4, None, ["resource", "ls", "NoSuchClass"]),
    (4, None, ["group", "show", "no-such-group"]),
    (5, "registry.reserved_key", ["registry", "put", "/nodes/1", "x"]),
    (5, "registry.reserved_key", ["registry", "delete", "/cluster/definition"]),
    (5, "registry.reserved_key", ["registry", "put", "/else/where", "x"]),
    (5, "registry.wrong_cluster", ["--cluster", "another", "registry", "get", "/nodes/1"]),
    (5, "registry.wrong_cluster", ["--cluster", "another", "node", "ls"]),
    (2, "registry.bad_key", ["registry", "put", "app/x", "x"]),
    (2, "core.usage", ["registry", "put"]),
    (2, "core.usage", ["no-such-noun"]),
    (2, "core.usage", ["cluster", "wait-for", "nothing-known"]),
    (7, "core.timeout", ["cluster", "wait-for", "members=9", "--timeout", "500ms"]),
    (4, "core.not_found", ["node", "move", "n2", "--to", "other"]),
    (1, "core.error", ["tap", "play", "no-such-file.pcapng"]),
    (2, "expression.invalid", ["resource", "ls", "Host", "-s", "Lod1 > 1"]),
    (2, "expression.invalid", ["tap", 'knid == "event"', "--for", "1s"]),
    (2, "resource.bad_attribute", ["resource", "set", "FileSystem", "/", "Size=1", "--node", "1"]),
    (2, "core.ambiguous", ["resource", "run", "FileSystem", "/", "Check"]),
    (2, "core.usage", ["resource", "undefine", "FileSystem", "/"]),
    (4, "resource.not_found", ["resource", "run", "FileSystem", "/", "Check", "--node", "1"]),
    (4, "resource.not_found", ["resource", "set", "FileSystem", "/no/where", "Size=1"]),
    (5, "resource.unsupported", ["resource", "define", "FileSystem", "MountPoint=/no/where", "--node", "n3"]),
]


@pytest.mark.parametrize(("code", "error", "arguments"), CASES, ids=[" ".join(case[2]) for case in CASES])
def test_failure_has_its_exit_code_and_error_code(
    shared: Cluster, code: int, error: str | None, arguments: list[str]
) -> None:
    result = shared[2].covey("-o", "json", *arguments)
    assert result.code == code, result
    reported = result.error
    assert error in (None, reported["code"])
    assert reported["message"]
    assert json.loads(result.out)["schema"] == "covey/error/1"


def test_text_errors_go_to_stderr(shared: Cluster) -> None:
    text = shared[2].covey("registry", "get", "/app/no/such/key")
    assert text.code == 4
    assert text.err.startswith("error[registry.not_found]: ")
    assert text.out == ""


@pytest.mark.smoke
def test_failed_comparison_exits_with_3(shared: Cluster) -> None:
    node = shared[3]
    assert node.covey("registry", "put", "/app/compared", "1").code == 0
    result = node.covey("-o", "json", "registry", "put", "/app/compared", "2", "--if-revision", "0")
    assert result.code == 3
    assert not result.data["succeeded"]
    assert node.covey("registry", "get", "/app/compared").out == "1\n"


def test_cluster_option_accepts_name_and_id(shared: Cluster) -> None:
    node = shared[2]
    (cluster,) = node.covey("-o", "json", "cluster", "ls").data
    assert cluster["current"]
    for identifier in (cluster["name"], cluster["id"]):
        assert node.covey("--cluster", identifier, "registry", "get", "/nodes/1").code == 0


def test_a_value_over_the_limit_is_refused(shared: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "change.json"
    file.write_text(json.dumps({"then": [{"op": "put", "key": "/app/large", "value": "x" * (2**20 + 1)}]}))
    result = shared[3].covey("-o", "json", "registry", "txn", str(file))
    assert result.code == 10
    assert "change.json:1:" in result.error["message"] and "bus.too_large" in result.error["message"]
    assert shared[3].covey("registry", "get", "/app/large").code == 4
    assert shared[3].covey("registry", "get", "/nodes/1").code == 0


@pytest.mark.parametrize("arguments", [["node", "ls"], ["registry", "get", "/app/x"], ["tap"], ["ping", "dcm"]])
def test_missing_daemon_exits_with_9(shared: Cluster, tmp_path: Path, arguments: list[str]) -> None:
    result = shared[1].covey("--state", str(tmp_path / "empty"), "-o", "json", *arguments)
    assert result.code == 9
    assert result.error["code"] == "bus.no_daemon"
    assert str(tmp_path / "empty") in result.error["message"]


@pytest.fixture(scope="module")
def undefined_node() -> Iterator[Node]:
    """A node that is in no cluster."""
    with closing(Cluster(1, isolation="inline")) as lab:
        lab[1].start()
        lab[1].wait_up()
        yield lab[1]


@pytest.mark.xdist_group("undefined-node")
@pytest.mark.parametrize(
    "arguments",
    [
        ["registry", "get", "/app/x"],
        ["registry", "status"],
        ["cluster", "views"],
        ["liveness", "status"],
        ["group", "ls"],
        ["resource", "ls", "Host"],
        ["resource", "classes"],
        ["node", "define", "127.0.0.1:1"],
        ["node", "online"],
        ["node", "offline"],
        ["node", "show"],
    ],
    ids=" ".join,
)
def test_undefined_node_exits_with_5_and_a_hint(undefined_node: Node, arguments: list[str]) -> None:
    result = undefined_node.covey("-o", "json", *arguments)
    assert result.code == 5, result
    assert result.error["code"] in ("dcm.not_defined", "dcm.not_online")
    assert "`covey " in result.error["hint"]


@pytest.mark.xdist_group("undefined-node")
@pytest.mark.parametrize(
    "arguments", [["node", "ls"], ["cluster", "ls"], ["plugin", "ls"], ["ping", "dcm"]], ids=" ".join
)
def test_local_commands_work_without_a_cluster(undefined_node: Node, arguments: list[str]) -> None:
    assert undefined_node.covey(*arguments).code == 0
