"""Declared files on real daemons."""

import json
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.testing import Answer, Cluster, running_cluster
from support.nodes.fake_packages import put_package
from support.waiting import block_until

pytestmark = pytest.mark.cluster

TEMPLATE = "{{ node.name }} {{ password }}{% for each in nodes if each.online %} {{ each.name }}{% endfor %}\n"

PLUGIN = """\
import covey


class Mine(covey.Controller):
    def describe(self):
        name = {"type": "string", "kind": "persistent"}
        return {"File": {"version": 7, "key": ["Name"], "attributes": {"Name": name}}}

    def discover(self):
        yield covey.Found("File", key={"Name": "mine"})
"""


def apply(cluster: Cluster, site: dict[str, Any], *options: str) -> Answer:
    file = cluster.folder / "cluster.yaml"
    file.write_text(json.dumps({"covey": 1, "resources": {"site": site}}))
    return cluster[1].covey("cluster", "apply", str(file), *options, "-o", "json")


def test_secrets_stay_private_and_a_private_dump_gives_the_same_modes(tmp_path: Path) -> None:
    def declare(name: str, **values: str) -> dict[str, Any]:
        content = {"source": str(tmp_path / name)}
        return {"class": "File", "values": {"Path": str(tmp_path / f"{name}.out"), "Content": content, **values}}

    def apply_all(*options: str, **entries: Any) -> Answer:
        file.write_text(json.dumps({"covey": 1, "resources": entries}))
        return cluster[1].covey("cluster", "apply", str(file), *options)

    def wait_for_modes() -> list[int]:
        block_until(lambda: all(path.exists() for path in written), "the files")
        return [path.stat().st_mode & 0o777 for path in written]

    file = tmp_path / "cluster.yaml"
    written = [tmp_path / f"{name}.out" for name in ("key", "password", "motd")]
    covey.write_atomic(tmp_path / "key", b"-----BEGIN PRIVATE KEY-----", mode=0o600)
    covey.write_atomic(tmp_path / "password", b"same", mode=0o600)
    covey.write_atomic(tmp_path / "motd", b"same", mode=0o644)
    entries = {"key": declare("key"), "password": declare("password", Mode="0640"), "motd": declare("motd")}
    with running_cluster(1) as cluster:
        refused = apply_all("--plan", password=declare("password"))
        assert refused.code == 10 and "password needs a Mode" in refused.err
        assert apply_all(**entries).code == 0
        assert wait_for_modes() == [0o600, 0o640, 0o644]
        (tmp_path / "motd").chmod(0o600)
        assert apply_all(**entries).code == 0, "an unchanged declaration needs no Mode"

        dump = cluster[1].covey("cluster", "dump", "--files", str(tmp_path / "dump"))
        assert {path.stat().st_mode & 0o077 for path in (tmp_path / "dump", *tmp_path.glob("dump/*"))} == {0}
        assert {path.name for path in cluster[1].state.iterdir() if path.stat().st_mode & 0o077} == {"run"}
    for path in written:
        path.unlink()
    file.write_text(dump.out)
    with running_cluster(1) as cluster:
        assert cluster[1].covey("cluster", "apply", str(file)).code == 0
        assert wait_for_modes() == [0o600, 0o640, 0o644]


def test_a_template_follows_its_inputs_and_keeps_its_secret(tmp_path: Path) -> None:
    def declare(template: str) -> dict[str, Any]:
        values = {"Path": str(paths[0]), "Template": template, "Variables": {"password": {"file": str(secret)}}}
        values["Validate"] = ["sh", "-c", "! grep broken {path}"]
        return {"class": "File", "values": values, "per_node": {"n2": {"Path": str(paths[1])}}}

    def wait_for(text: str) -> None:
        block_until(lambda: paths[0].exists() and paths[0].read_text() == text, text)

    paths, secret = [tmp_path / "first", tmp_path / "second"], tmp_path / "password"
    covey.write_atomic(secret, b"hunter-one\n", mode=0o600)
    with running_cluster(2) as cluster:
        refused = apply(cluster, declare("\n{% if %}"), "--plan")
        assert refused.code != 0 and "Template: line 2" in json.dumps(refused.error)
        assert apply(cluster, declare(TEMPLATE)).code == 0
        wait_for("n1 hunter-one n1 n2\n")
        block_until(paths[1].exists, "the second node's file")

        paths[0].write_text("edited by hand\n")
        wait_for("n1 hunter-one n1 n2\n")
        [saved] = cluster[1].state.glob("files/saved/*/*.edited")
        assert saved.read_text() == "edited by hand\n"

        covey.write_atomic(secret, b"hunter-two\n", mode=0o600)
        cluster[2].stop()
        wait_for("n1 hunter-two n1\n")
        assert len(cluster[1].call("resources", "declared")["corrected"]) == 1, "only the edit is drift"

        assert apply(cluster, declare("broken {{ password }}\n"), "--no-wait").code == 0
        cluster[1].wait("the failure", lambda status: "rejected" in str(status), ask=("resources", "declared"))
        diff = cluster[1].covey("resource", "run", "File", str(paths[0]), "Diff", "-o", "json")
        assert "+<redacted>" in json.dumps(diff.data) and paths[0].read_text() == "n1 hunter-two n1\n"
        public = [path for path in cluster[1].state.rglob("*") if path.is_file() and "files" not in path.parts]
        assert not [path for path in public if b"hunter" in path.read_bytes()]


@pytest.mark.parametrize("controller", ["mine", "file"])
def test_a_plugin_keeps_its_names(tmp_path: Path, controller: str) -> None:
    put_package(tmp_path, "covey-mine", {"mine/__init__.py": PLUGIN}, {controller: "mine:Mine"})
    with running_cluster(1, environment={"PYTHONPATH": str(tmp_path)}) as cluster:
        assert [row["key"] for row in cluster[1].call("resources", "ls", cls="File")["items"]] == [{"Name": "mine"}]
        assert "doctor.name_taken" in [finding["code"] for finding in cluster[1].call("resources", "findings")]
