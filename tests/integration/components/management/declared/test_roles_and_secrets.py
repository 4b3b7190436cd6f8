"""An operator's text in declarations and forwarded changes stays text, and plans and reports print no secrets."""

import json
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.bus.messages import Role
from covey.components.resources.rpc import change_router
from covey.components.sections.plan import ClusterFile
from covey.components.sections.section import SectionPlanner
from covey.controllers.builtin.ocf.options import OcfOptions
from covey.errors import Denied, InvalidFile
from covey.testing import HostedNode, clock, cluster
from msgspec.structs import replace
from pydantic import BaseModel
from support.bus.other_users import AS_OPERATOR, other_users
from support.failover.devices import Devices
from support.nodes.fake_packages import put_package
from support.nodes.hosted_commands import with_commands

__all__ = ["clock", "cluster"]  # fixtures

NOTES = """\
import covey


class Notes(covey.Controller):
    def __init__(self):
        self.texts = {}

    def describe(self):
        name = {"type": "string", "kind": "persistent"}
        note = {"version": 1, "key": ["Name"], "attributes": {"Name": name, "Text": name | {"writable": True}}}
        return {"covey": 4, "classes": {"Note": note}}

    async def discover(self):
        return [covey.Found("Note", key={"Name": name}, Text=text) for name, text in self.texts.items()]

    async def set(self, resource, values):
        self.texts[resource.key["Name"]] = values["Text"]

    define = set

    async def undefine(self, resource):
        del self.texts[resource.key["Name"]]
"""


@pytest.fixture
def controllers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """`Note` can be declared by operators, and the action `Say` puts its argument in a script."""
    put_package(tmp_path, "covey-plain-notes", {"plain_notes/__init__.py": NOTES}, {"notes": "plain_notes:Notes"})
    monkeypatch.syspath_prepend(tmp_path)
    speaker = {
        "version": 1,
        "key": ["Name"],
        "attributes": {"Name": {"type": "string", "kind": "persistent"}},
        "actions": {"Say": {"arguments": {"Text": {"type": "string"}}}},
        "exec": {"resources": [{"Name": "a"}], "actions": {"Say": ["sh", "-c", f"echo {{Text}} > {tmp_path}/said"]}},
    }
    return {"notes": {}, "file": {}, "exec": {"options": {"classes": {"Speaker": speaker}}}}


def apply(node: HostedNode, sections: dict[str, Any], **options: Any) -> Any:
    return node.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, **sections}), timeout=60, **options)


@pytest.mark.slow
def test_on_change_runs_text_as_code_only_if_an_admin_has_declared_it(cluster, controllers, tmp_path: Path) -> None:
    def declare(text: str) -> dict[str, Any]:
        say = {"class": "Speaker", "key": "a", "action": "Say", "arguments": {"Text": f"$(echo {text})"}}
        return {"resources": {text: {"class": "Note", "values": {"Name": text, "Text": text}, "on_change": [say]}}}

    async def apply_as_operator() -> None:
        async with covey.connect(node.state, name=AS_OPERATOR) as bus:
            await bus.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, **declare("operator")}), timeout=60)

    with other_users():
        node = with_commands(cluster(controllers=controllers))[1]
        apply(node, declare("admin"))
        node.wait("the action", lambda status: status["count"] and not status["items"], ask=("resources", "declared"))
        node.run(apply_as_operator())
        node.wait("the refusal", lambda status: "run as code" in str(status), ask=("resources", "rollout_status"))
    assert (tmp_path / "said").read_text() == "admin\n"


@pytest.mark.slow
def test_an_action_from_a_node_that_sends_no_role_counts_as_an_operators(cluster, controllers, monkeypatch) -> None:
    node = cluster(2, controllers=controllers)[1]
    monkeypatch.setattr(change_router.ChangeRouter, "_forwarding", without_role(change_router.ChangeRouter._forwarding))
    with pytest.raises(Denied, match="run as code"):
        node.call("resources", "run", cls="Speaker", key="a", of_node=2, action="Say", arguments={"Text": "a"})


def without_role(forward: Any) -> Any:
    return lambda router, request, node, change: forward(router, request, node, replace(change, role=None))


def test_a_plugins_section_opens_a_secret_file_only_for_a_caller_who_may_change_it(cluster, tmp_path: Path) -> None:
    class Entry(BaseModel):
        token: covey.Secret

    class Accounts(covey.Section):
        name, entry, prefix = "accounts", Entry, "/accounts/"

    node = cluster()[1]
    text = json.dumps({"covey": 1, "accounts": {"a": {"token": {"file": str(tmp_path / "absent")}}}})
    planner = SectionPlanner(Accounts(), node.bus)
    assert node.run(planner.plan(ClusterFile(text, role=Role.OPERATOR))).findings == []
    assert "cannot be read" in node.run(planner.plan(ClusterFile(text, role=Role.ADMIN))).findings[0].message


def private_key(body: str) -> str:
    return f"public part\n-----BEGIN EC PRIVATE KEY-----\n{body * 8}\n{body * 8}\n-----END EC PRIVATE KEY-----\n"


@pytest.mark.slow
def test_plans_diffs_and_drift_print_no_private_key(cluster, controllers, tmp_path: Path) -> None:
    def declare(body: str) -> dict[str, Any]:
        file = {"class": "File", "values": {"Path": str(path), "Content": private_key(body)}, "drift": "report"}
        note = {"class": "Note", "values": {"Name": "a", "Text": private_key(body)}, "drift": "report"}
        return {"resources": {"file": file, "note": note}}

    node, path = with_commands(cluster(controllers=controllers))[1], tmp_path / "key.pem"
    path.write_text(private_key("SECRET0"))
    node.call("resources", "define", cls="Note", values={"Name": "a", "Text": private_key("SECRET0")})
    outputs = [apply(node, declare("SECRET1")), apply(node, declare("SECRET2"), plan=True)]
    node.wait("both resources", lambda status: status["count"] and not status["items"], ask=("resources", "declared"))
    assert path.read_text() == private_key("SECRET1")
    path.write_text(private_key("SECRET3"))
    node.call("resources", "set", cls="Note", key="a", values={"Text": private_key("SECRET3")})
    outputs.append(node.call("dcm", "cluster_diff", old=0))
    outputs.append(node.call("resources", "declared", fresh=True))
    outputs.append(node.call("resources", "run", cls="File", key=str(path), action="Diff"))
    for output in map(str, outputs):
        assert "SECRET" not in output
        assert "private key" in output
    assert all(change["before"] != change["after"] for change in outputs[1]["changes"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "parameters",
    [{"hexadecimal_kg": "0a1b2c3d"}, {"snmp_priv_passwd": "0a1b2c3d"}, {"proxy": "http://ann:0a1b2c3d@proxy"}],
)
def test_a_fence_secret_is_refused_and_one_that_is_stored_is_hidden(cluster, tmp_path: Path, parameters) -> None:
    node, devices = cluster()[1], Devices(tmp_path)
    devices.agent.write_text(devices.agent.read_text().replace('name="delay"', f'name="{next(iter(parameters))}"'))
    with_secret = {"fencing": {"bmc": devices.entry("bmc", ["n1"], parameters)}}
    with pytest.raises(InvalidFile, match="a separate file"):
        apply(node, with_secret)
    with pytest.MonkeyPatch.context() as earlier_release:
        earlier_release.setattr("covey.is_literal_secret", lambda name, value: False)
        apply(node, with_secret)
    assert "every operator can read" in str(apply(node, with_secret)["warnings"])
    corrected = apply(node, {"fencing": {"bmc": devices.entry("bmc", ["n1"])}}, plan=True)
    assert corrected["changed"]
    assert "0a1b2c3d" not in str(corrected)


def test_an_ocf_parameter_with_a_password_in_its_value_is_a_secret() -> None:
    parameters = {"primary_conninfo_opt": "user=a password=b", "statusurl": "http://a:b@c/", "url": "http://a@c:80/"}
    found = OcfOptions.literal_secrets({"agents": {"a": {"parameters": parameters}}})
    assert [path[-1] for path in found] == ["primary_conninfo_opt", "statusurl"]
