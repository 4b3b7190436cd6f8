"""A controller's secrets, in an option file or an attribute, appear in no output, log or crash record."""

from collections.abc import Callable
from pathlib import Path

import pytest
from covey.testing import Cluster
from support.nodes.fake_packages import put_package

pytestmark = pytest.mark.cluster

OPTION, SET, RETURNED = "canary-option-71", "canary-set-72", "canary-returned-73"
DESCRIPTION = """\
covey: 1
controller: vault
classes:
  Vault:
    version: 1
    summary: For tests.
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent, summary: Which one.}
      Pin: {type: string, kind: persistent, writable: true, sensitive: true, summary: Opens it.}
    actions:
      Open:
        summary: Open it.
        arguments: {Pin: {type: string, sensitive: true}}
        result: {Word: {type: string, sensitive: true}}
      Fail: {summary: Raise an error with all it knows.}
      Crash: {summary: End the process hard.}
"""
CODE = """\
import os
import covey
from pydantic import BaseModel


class Options(BaseModel):
    word: covey.Secret


class Vault(covey.Controller):
    description = "vault.yaml"
    options: Options

    def discover(self):
        assert self.options.word.get_secret_value() == "canary-option-71"
        yield covey.Found("Vault", key={"Name": "v"})

    def read(self, resource):
        return {"Pin": "canary-returned-73"}

    def set(self, resource, values):
        pass

    @covey.action("Vault", "Open")
    def open(self, resource, *, Pin: str = ""):
        return {"Word": "canary-returned-73"}

    @covey.action("Vault", "Fail")
    def fail(self, resource):
        raise ValueError(f"{self.options!r}")

    @covey.action("Vault", "Crash")
    def crash(self, resource):
        os.abort()
"""


@pytest.mark.smoke
@pytest.mark.logs_traceback("ValueError: Options(")
def test_secrets_appear_in_no_output_or_file(nodes: Callable[..., Cluster], tmp_path: Path) -> None:
    put_package(
        tmp_path,
        "covey-vault",
        {"covey_vault/__init__.py": CODE, "covey_vault/vault.yaml": DESCRIPTION},
        {"vault": "covey_vault:Vault"},
    )
    node = nodes(1, "process", environment={"PYTHONPATH": str(tmp_path)}, hardware=True)[1]
    secret_file = node.file.with_name("word.txt")
    secret_file.write_text(f"{OPTION}\n")
    secret_file.chmod(0o600)
    node.file.write_text(node.file.read_text() + "controllers: {vault: {options: {word: {file: word.txt}}}}\n")
    node.start()
    node.wait_up()
    node.call("dcm", "cluster_define", name="lab")
    node.wait_ready()

    results = [
        node.covey(*command.split())
        for command in (
            f"resource set Vault v Pin={SET}",
            f"resource run Vault v Open Pin={SET}",
            "resource run Vault v Fail",
            "resource run Vault v Crash",
            f"config show {node.file} --origin -o json",
            "resource ls Vault --fresh -o json",
            "resource show Vault v -o json",
            "tap --last 5m --payload",
            f"tap snap {tmp_path}/x.pcapng",
            "log audit",
            "registry export",
            "plugin why vault",
            "bus status",
            "doctor",
        )
    ]
    assert [result.code for result in results[:2]] == [0, 0], results[:2]
    assert "x.pcapng" in results[8].err and (tmp_path / "x.pcapng").stat().st_size > 1000
    node.wait("the crash record", lambda _: list(node.state.glob("*/core/*.json")))
    node.kill()  # A running node renames files while they are being read.
    assert RETURNED in results[1].out, "the caller of an action receives its sensitive result"
    del results[1]
    output = "".join(result.out + result.err for result in results)
    files = [path for path in (*node.state.rglob("*"), tmp_path / "x.pcapng", node.log) if path.is_file()]
    for canary in (OPTION, SET, RETURNED):
        assert canary not in output, next(result for result in results if canary in result.out + result.err)
        assert not [path for path in files if canary.encode() in path.read_bytes()]
