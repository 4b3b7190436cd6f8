"""The section `controllers` of the cluster file, on in-process nodes."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.bus.messages import Role
from covey.cli.cluster.settings_file import as_yaml
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.components.dcm.node.cluster_controllers import cached_controllers
from covey.components.interfaces.cluster_file import Applied
from covey.components.management.cluster_file.apply import ClusterFileHandlers
from covey.components.operations.removals import require_known_resources
from covey.components.sections.plan import ClusterFile
from covey.config.loading.finding_codes import FINDINGS
from covey.errors import CoveyError, InvalidFile, Refused
from covey.testing import clock, cluster
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

Start = Callable[..., HostedCluster]
ENABLED: dict[str, Any] = {"ocf": {}, "exec": {}}

AGENT = """\
#!/bin/sh
case $1 in
meta-data) touch "$OCF_ROOT/ran"; cat <<END
<resource-agent name="Echo"><parameters>
<parameter name="text" required="1"/><parameter name="nic"/><parameter name="password"/>
</parameters><actions><action name="monitor"/></actions></resource-agent>
END
;;
start) printf %s "$OCF_RESKEY_password" > "$OCF_ROOT/started-on-$COVEY_NODE_NAME";;
monitor) exit 7;;
esac
"""

INLINE = """\
  exec:
    options:
      classes:
        Lamp:
          version: 1
          summary: A lamp.
          key: [Name]
          attributes:
            Name: {type: string, kind: persistent, summary: Its name.}
            Code: {type: string, kind: persistent, sensitive: true, optional: true, summary: Its code.}
            Watts: {type: int32, kind: dynamic, summary: Its power.}
          exec:
            resources: [{Name: 1.10}]
            command: [echo, Watts=40]
"""

VAULT = """\
import covey
from pydantic import BaseModel

class Options(BaseModel, extra="forbid"):
    token: covey.Secret

class Vault(covey.Controller):
    description = "vault.yaml"
    options: Options

    def discover(self):
        yield covey.Found("Vault", key={"Length": len(self.options.token.get_secret_value())})
"""
VAULT_CLASSES = """\
covey: 1
controller: vault
classes:
  Vault:
    version: 1
    summary: A vault.
    key: [Length]
    attributes: {Length: {type: int32, kind: persistent, summary: The token's length.}}
"""


@pytest.fixture
def root(tmp_path: Path) -> Path:
    agent = tmp_path / "resource.d/test/Echo"
    agent.parent.mkdir(parents=True)
    agent.write_text(AGENT)
    agent.chmod(0o755)
    return tmp_path


def ocf(root: Path, parameters: str) -> str:
    agents = f"        a: {{agent: 'ocf:test:Echo', parameters: {{{parameters}}}}}\n"
    return f"covey: 1\ncontrollers:\n  ocf:\n    options:\n      root: {root}\n      agents:\n{agents}"


def apply(node: HostedNode, text: str, **options: Any) -> dict[str, Any]:
    return node.call("dcm", "cluster_apply", text=text, file="c.yaml", timeout=60, **options)


def refusal(node: HostedNode, text: str, **options: Any) -> str:
    """Return the only error as `LINE CODE: MESSAGE`, and check that nothing was stored."""
    before = node.call("registry", "ls", prefix="/cluster/controllers/")["items"]
    with pytest.raises(InvalidFile) as caught:
        apply(node, text, **options)
    assert node.call("registry", "ls", prefix="/cluster/controllers/")["items"] == before
    (finding,) = (each for each in caught.value.details["findings"] if each["severity"] == "error")
    assert finding["code"] in FINDINGS
    return f"{finding['line']} {finding['code']}: {finding['message']}"


def eventually(node: HostedNode, cls: str, attribute: str, expected: dict[int, Any]) -> None:
    """Wait until the nodes' resources of a class have these values."""
    values: Any = None
    for _ in range(600):
        try:
            rows = node.call("resources", "ls", cls=cls)["items"]
            values = {row["node"]: (row["key"] | row["attributes"]).get(attribute) for row in rows}
        except CoveyError as error:
            values = error
        if values == expected:
            return
        node.clock.advance(0.1)
    pytest.fail(f"{cls}.{attribute} is {values}")


def controller_drift(node: HostedNode) -> list[str]:
    differences = node.call("dcm", "cluster_drift", timeout=60)["differences"]
    return [each["message"] for each in differences if each["kind"] == "controllers"]


def write_secret(path: Path, text: str) -> None:
    path.write_text(text + "\n")
    path.chmod(0o600)


def test_a_node_that_disables_a_controller_is_reported_only_if_the_cluster_demands_it(
    cluster: Start, root: Path
) -> None:
    first, witness = cluster(2, controllers=ENABLED, per_node={2: {"ocf": {"enabled": False}}})
    text = ocf(root, "text: a")
    assert not apply(first, text).get("warnings")
    witness.clock.advance("2s")
    status = witness.call("dcm", "settings_status")
    assert "ocf" in status["controllers"] and not status["overrides"]

    assert "disabled by the node file, on n2" in apply(first, text + "    enabled: true\n")["warnings"][0]
    witness.clock.advance("2s")
    assert witness.call("dcm", "settings_status")["overrides"] == ["controllers.ocf.enabled"]


def test_all_nodes_get_the_settings_including_one_that_was_away_and_one_with_an_override(
    cluster: Start, root: Path
) -> None:
    override = {"ocf": {"options": {"agents": {"a": {"parameters": {"nic": "eth7"}}}}}}
    first, second, third = cluster(3, controllers=ENABLED, per_node={2: override})
    third.call("dcm", "node_offline", wait=True, timeout=60)
    text = ocf(root, "text: 010, nic: eth1") + "    poll: 1h\n" + INLINE

    result = apply(first, text)
    assert [change["name"] for change in result["changes"]] == ["ocf", "exec"]
    assert result["warnings"] == ["the controller settings were not tried on n3: no response"]
    eventually(first, "OcfTestEcho", "nic", {1: "eth1", 2: "eth7"})
    assert second.call("dcm", "settings_status")["overrides"] == ["controllers.ocf.options.agents.a.parameters.nic"]

    third.call("dcm", "node_online")
    eventually(first, "OcfTestEcho", "text", {1: "010", 2: "010", 3: "010"})
    eventually(first, "Lamp", "Name", {1: "1.10", 2: "1.10", 3: "1.10"})
    eventually(first, "Lamp", "Watts", {1: 40, 2: 40, 3: 40})
    audited = [entry["what"] for entry in third.call("dcm", "log_audit")["entries"]]
    assert "controller_settings" not in audited, "the controllers start with the settings, and are not restarted"

    dumped = third.call("dcm", "cluster_dump")
    assert (
        dumped["controllers"] == cached_controllers(third.state) == third.call("dcm", "settings_status")["controllers"]
    )
    assert dumped["controllers"]["ocf"]["poll"] == "1h"
    assert not apply(second, as_yaml(dumped), prune=True)["changed"]
    assert not apply(second, text)["changed"]

    orphaned = refusal(first, "covey: 1\ncontrollers: {}\n", prune=True)
    assert "on n2: the controller ocf would not start" in orphaned


def test_a_sensitive_value_must_come_from_a_file_on_each_node(cluster: Start, root: Path) -> None:
    node = cluster(controllers=ENABLED)[1]
    assert refusal(node, ocf(root, "text: x, password: hunter22")).startswith("7 cluster.literal_secret: 'password'")
    marked = ocf(root, "text: hunter22").replace("parameters:", "sensitive: [text], parameters:")
    assert refusal(node, marked).startswith("7 cluster.literal_secret: 'text'")
    inline = "covey: 1\ncontrollers:\n" + INLINE
    assert "literal_secret" in refusal(node, inline.replace("Name: 1.10", "Name: a, Code: hunter22"))
    assert "literal_secret" in refusal(node, inline.replace("optional: true", "default: hunter22"))

    secret = root / "password"
    text = ocf(root, f"text: x, password: {{file: {secret}}}")
    text += INLINE.replace("Name: 1.10", f"Name: a, Code: {{file: {secret}}}")
    assert sum("cannot be read" in warning for warning in apply(node, text)["warnings"]) == 2
    eventually(node, "OcfTestEcho", "State", {1: "failed"})

    write_secret(secret, "hunter22")
    eventually(node, "Lamp", "Name", {1: "a"})
    node.call("resources", "run", cls="OcfTestEcho", key="a", action="Start")
    assert (root / "started-on-n1").read_text() == "hunter22"
    secret.unlink()
    node.call("resources", "run", cls="OcfTestEcho", key="a", action="Stop")
    assert "hunter22" not in str([node.call("registry", "ls", prefix="/"), node.call("dcm", "local")])


def test_a_third_party_controller_refuses_a_literal_secret_and_starts_with_a_file(
    cluster: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    request.addfinalizer(lambda: sys.modules.pop("covey_vault", None))
    files = {"covey_vault/__init__.py": VAULT, "covey_vault/vault.yaml": VAULT_CLASSES}
    put_package(tmp_path, "covey-vault", files, {"vault": "covey_vault:Vault"})
    node = cluster()[1]
    template = "covey: 1\ncontrollers:\n  vault:\n    options:\n      token: %s\n"
    assert refusal(node, template % "hunter22") == "5 config.wrong_type: a secret must be stored in a separate file"
    write_secret(tmp_path / "token", "hunter22")
    apply(node, template % f"{{file: {tmp_path / 'token'}}}")
    eventually(node, "Vault", "Length", {1: 8})
    assert controller_drift(node) == []

    (tmp_path / "token").unlink()
    node.call("dcm", "node_offline", wait=True, timeout=60)
    node.call("dcm", "node_online")
    node.clock.advance("10s")
    assert controller_drift(node) == ["the cluster has settings for the controller vault, which has failed"]
    assert apply(node, "covey: 1\ncontrollers: {}\n", prune=True)["changed"]


def test_mistakes_are_refused_with_their_position(cluster: Start, root: Path) -> None:
    node = cluster(controllers=ENABLED)[1]
    assert refusal(node, "covey: 1\ncontrollers:\n  ofc: {}\n").startswith("3 config.unknown_controller")
    assert refusal(node, "covey: 1\ncontrollers:\n  ocf: {options: {agent: {}}}\n").startswith("3 config.unknown_key")
    assert refusal(node, ocf(root, "text: x, nicc: a")).endswith("on n1: ocf:test:Echo has no parameter 'nicc'")
    assert refusal(node, ocf(root, "text: [x]")).startswith("7 config.wrong_type")
    inline = "covey: 1\ncontrollers:\n" + INLINE
    assert refusal(node, inline.replace("command:", "format: yaml\n            command:")).startswith("16 ")
    assert refusal(node, inline.replace("Watts=40", "'{key.Nam}'")).startswith("16 description.bad_value")


def test_other_sections_can_use_the_classes_that_the_file_introduces(cluster: Start, root: Path) -> None:
    node = cluster(controllers=ENABLED)[1]
    text = ocf(root, "text: x") + INLINE + "conditions:\n  hot: {class: Lamp, event: Watts > 30}\n"
    failover = "failover:\n  db: {resources: [{class: OcfTestEcho, key: %s}], fence: none}\n"
    assert "Wats" in refusal(node, text.replace("Watts >", "Wats >"), plan=True)
    assert refusal(node, text + failover % "b", plan=True).endswith("the section `controllers` has no OcfTestEcho 'b'")
    assert len(apply(node, text + failover % "a", plan=True)["changes"]) == 4
    assert len(apply(node, text)["changes"]) == 3
    eventually(node, "Lamp", "Watts", {1: 40})


def test_a_resource_cannot_be_taken_from_a_failover_service_that_stays(cluster: Start, root: Path) -> None:
    node = cluster(controllers=ENABLED)[1]
    apply(node, "covey: 1\ncontrollers:\n" + INLINE)
    text = ocf(root, "text: x")
    failover = "failover:\n  db: {resources: [{class: OcfTestEcho, key: a}], fence: none}\n"
    apply(node, text + failover)
    in_use = "2 cluster.in_use: the failover service db uses OcfTestEcho 'a', which would not exist"
    assert refusal(node, "covey: 1\ncontrollers: {}\n", prune=True) == in_use
    assert refusal(node, "covey: 1\ncontrollers: {}\n" + failover, prune=True) == in_use
    assert refusal(node, text.replace(" a: {", " b: {")) == in_use
    assert refusal(node, text + "    enabled: false\n") == in_use
    assert apply(node, ocf(root, "text: y"), plan=True)["changed"]

    for version, action in ((1, "delete"), (2, "create")):
        changes = node.call("dcm", "cluster_rollback", version=version, timeout=60)["changes"]
        assert [(each["action"], each["name"]) for each in changes] == [(action, "ocf"), (action, "db")]


def test_a_declaration_comes_and_goes_with_the_controller_settings_that_introduce_its_class(
    cluster: Start, root: Path
) -> None:
    node = cluster(controllers=ENABLED)[1]
    apply(node, ocf(root, "text: x"))
    text = "covey: 1\ncontrollers:\n" + INLINE + "resources:\n  desk: {class: Lamp, values: {Name: '1.10'}}\n"
    assert "Nam" in refusal(node, text.replace("{Name: '1.10'}", "{Name: a, Nam: a}"))
    assert [row["action"] for row in apply(node, text)["node_changes"]] == ["unknown"]

    def check_declared() -> None:
        eventually(node, "Lamp", "Watts", {1: 40})
        status = node.call("resources", "declared", fresh=True)
        assert (status["count"], status["items"]) == (1, [])

    check_declared()
    emptied = apply(node, "covey: 1\nresources: {}\n", prune=True, plan=True)
    with pytest.raises(Refused, match="its controller cannot remove resources of this class"):
        require_known_resources(msgspec.convert(emptied, Applied))
    changed = "covey: 1\ncontrollers:\n" + INLINE.replace("Watts=40", "Watts=60") + "resources: {}\n"
    planned = apply(node, changed, prune=True, plan=True)
    with pytest.raises(Refused, match="cannot undefine resources/desk on n1: the settings of its controller"):
        require_known_resources(msgspec.convert(planned, Applied))
    # covey has not created the lamp, so a rollback has no removal to refuse.
    planned = node.call("dcm", "cluster_rollback", version=1, plan=True, timeout=60)
    assert [row["removal"] for row in planned["node_changes"]] == ["leave"]

    node.call("dcm", "cluster_rollback", version=1, timeout=60)
    assert "resources" not in node.call("dcm", "cluster_dump")
    node.call("dcm", "cluster_rollback", version=2, timeout=60)
    check_declared()


def test_an_operator_can_neither_apply_the_section_nor_run_its_programs_with_a_plan(
    cluster: Start, root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = cluster(controllers=ENABLED)[1]
    plan_file = ClusterFileHandlers._plan_file
    plans = []

    async def as_operator(self: Any, file: ClusterFile, *arguments: Any) -> Any:
        plans.append(await plan_file(self, ClusterFile(file.text, file.name, role=Role.OPERATOR), *arguments))
        return plans[-1]

    monkeypatch.setattr(ClusterFileHandlers, "_plan_file", as_operator)
    apply(node, ocf(root, "text: x"), plan=True)
    assert plans[0].role == Role.ADMIN and not (root / "ran").exists()


@pytest.mark.parametrize(
    "use",
    [
        "resources: {a: {class: Lamp, values: {Name: a}, on_change: [{class: Lamp, key: a, action: Start}]}}",
        "failover: {a: {resources: [{class: Lamp, key: a}], fence: none}}",
        "conditions: {a: {class: Lamp, event: Watts > 1}}",
    ],
)
def test_an_operators_plan_warns_about_a_class_that_the_file_may_add(
    cluster: Start, monkeypatch: pytest.MonkeyPatch, use: str
) -> None:
    node = cluster(controllers=ENABLED)[1]
    plan_file = ClusterFileHandlers._plan_file

    async def as_operator(self: Any, file: ClusterFile, *arguments: Any) -> Any:
        return await plan_file(self, msgspec.structs.replace(file, role=Role.OPERATOR), *arguments)

    monkeypatch.setattr(ClusterFileHandlers, "_plan_file", as_operator)
    plan = apply(node, f"covey: 1\n{use}\ncontrollers:\n{INLINE}", plan=True)
    assert {change["name"] for change in plan["changes"]} == {"exec", "a"}
    assert "has a class 'Lamp'; only an admin's plan" in plan["warnings"][0]
    with pytest.raises(InvalidFile, match="has a class 'Lamp'"):
        apply(node, f"covey: 1\n{use}\n", plan=True)


def test_the_section_can_be_changed_while_a_node_is_offline(cluster: Start, root: Path) -> None:
    first, second = cluster(2, controllers=ENABLED)
    second.call("dcm", "node_offline", wait=True, timeout=60)
    second_id = first.call("registry", "get", key="/features/2")["value"]["definition_id"]
    assert second_id == second.call("dcm", "local")["definition_id"]
    assert apply(first, ocf(root, "text: x"), plan=True)["changed"]
