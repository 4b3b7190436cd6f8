"""`covey cluster drift` on real daemons."""

import shutil
from collections.abc import Callable

import pytest
from covey.config import cluster_secret
from covey.testing import Cluster, Node

pytestmark = pytest.mark.cluster


def drift(node: Node) -> list[tuple[str, str, str]]:
    rows = node.call("dcm", "cluster_drift", timeout=60)["differences"]
    return [(row["node_name"], row["kind"], row["state"]) for row in rows]


def test_each_difference_is_reported_until_it_is_corrected(nodes: Callable[..., Cluster]) -> None:
    first, second = lab = nodes(2, "inline")
    secrets = [node.file.with_suffix(".secret") for node in lab]
    cluster_secret.create(secrets[0])
    shutil.copy(*secrets)
    for node, secret in zip(lab, secrets, strict=True):
        section = f"cluster: {{name: prod, servers: ['{first.address}'], secret: {{file: {secret.name}}}}}\n"
        node.file.write_text(node.file.read_text() + section)
        node.start()
    lab.wait_online()
    lab.wait_ready()
    clean = second.covey("cluster", "drift")
    assert (clean.code, clean.out) == (0, "no drift on 2 nodes\n")

    cluster_secret.rotate(secrets[1])
    assert drift(first) == [("n2", "secret", "differs")]
    shutil.copy(*secrets)

    written = second.file.read_text()
    second.file.write_text(written + "livenes: {interval: hunter2}\n")
    result = first.covey("-o", "json", "cluster", "drift")
    assert result.code == 3 and [row["kind"] for row in result.data["differences"]] == ["invalid_file"]
    (finding,) = (each for each in first.call("dcm", "doctor", timeout=60) if each["code"] == "doctor.drift")
    assert "n2: the node could not start again" in finding["message"] and "hunter2" not in result.out

    second.file.write_text(written + "liveness: {interval: 2s}\n")
    assert drift(first) == [("n2", "file", "differs")]
    second.stop()
    assert drift(first) == [("n2", "node", "unknown")]
    second.start()
    lab.wait_ready()
    assert drift(second) == [("n2", "liveness", "differs")]

    assert first.covey("registry", "define-server", "n2").code == 0
    first.wait(
        "the stale server lists to be reported",
        lambda report: [row["node_name"] for row in report["differences"] if row["kind"] == "servers"] == ["n1", "n2"],
        ask=("dcm", "cluster_drift"),
    )
