"""`covey cluster apply`, `dump`, the history and `--if-absent` on real daemons."""

import getpass
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from covey.testing import Cluster

pytestmark = pytest.mark.cluster

FILE = """\
covey: 1
networks:
  fast: {priorities: {registry: 3}}
subnets:
  far: {prefix: 10.1.0.0/16, network: fast}
conditions:
  stuck: {class: '*', event: unreadable(), for: 1h30m, responses: [note]}
responses:
  note: {command: [echo, "grüß\\r", 08]}
"""


def test_repeated_commands_change_nothing(nodes: Callable[..., Cluster], tmp_path: Path) -> None:
    first, second = lab = nodes(2)
    for node in lab:
        node.start()
    for node in lab:
        node.wait_up()
    created, again = (first.covey("-o", "json", "cluster", "define", "lab", "--if-absent").data for _ in range(2))
    assert created["created"] and again == created | {"created": False}
    assert first.covey("cluster", "define", "other", "--if-absent").code == 5
    first.wait_online()

    define = ("-o", "json", "node", "define", "--if-absent", "--wait")
    address, *token = second.joining()
    created = first.covey(*define, address, *token).data
    assert created["created"]
    assert (
        first.covey(*define, address, *token).data == first.covey(*define, address).data == created | {"created": False}
    )
    assert first.covey(*define, address, "--number", "9").error["code"] == "dcm.already_defined"
    assert "no changes" in second.covey("cluster", "define", "lab", "--if-absent").out

    file = tmp_path / "cluster.yaml"
    file.write_text(FILE.replace("network: fast", "network: fats"))
    refused = first.covey("cluster", "apply", str(file))
    assert refused.code == 10 and f"{file}:5:39: error[cluster.unknown_network]" in refused.err
    file.write_text(FILE)
    assert first.covey("-o", "json", "cluster", "check", str(file)).data["valid"]
    assert first.covey("cluster", "apply", str(file), "--if-version", "1").code == 3
    assert "plan: 4 to create" in first.covey("cluster", "apply", str(file), "--plan").out
    with ThreadPoolExecutor() as pool:
        done = list(pool.map(lambda node: node.covey("-o", "json", "cluster", "apply", str(file)).data, lab))
    assert sorted(item["changed"] for item in done) == [False, True]
    audited = [item for node in lab for item in node.covey("-o", "json", "log", "audit").out.splitlines()]
    assert sum("create networks/fast" in item for item in audited) == 1

    dumped = second.covey("-o", "json", "cluster", "dump").data
    file.write_text(second.covey("cluster", "dump").out)
    assert first.covey("cluster", "apply", str(file), "--prune").out.startswith("no changes")
    fresh = nodes(1)
    fresh.up()
    assert fresh[1].covey("cluster", "apply", str(file)).code == 0
    assert fresh[1].covey("-o", "json", "cluster", "dump").data == dumped

    file.write_text("covey: 1\nconditions: {}\n")
    unconfirmed = first.covey("cluster", "apply", str(file), "--prune")
    assert unconfirmed.code == 2 and "conditions/stuck" in unconfirmed.err
    assert "- conditions/stuck" in first.covey("cluster", "apply", str(file), "--prune", "--yes").out
    assert second.call("resources", "condition_ls") == []

    history = second.covey("-o", "json", "cluster", "history").data
    assert [(row["version"], row["count"]) for row in history] == [(1, 4), (2, 1)]
    assert history[1]["by"] == f"{getpass.getuser()}@n1"
    assert "-conditions/stuck" in second.covey("cluster", "history").out
    assert second.covey("cluster", "diff", "1").out == "- conditions/stuck\n"
    assert second.covey("-o", "json", "cluster", "diff", "2", "1").data["changes"][0]["after"]["responses"] == ["note"]
    unconfirmed = second.covey("cluster", "rollback", "1")
    assert unconfirmed.code == 2 and "+conditions/stuck" in unconfirmed.err
    assert second.covey("-o", "json", "cluster", "rollback", "1", "--yes").data["changed"]
    assert first.covey("-o", "json", "cluster", "dump").data == dumped
    assert first.covey("cluster", "rollback", "1").out == "no changes: the cluster already matches version 1\n"
