"""A caller below admin cannot make a daemon open a file, run a command or call a URL of its choice.

Real users call real daemons. An audit hook in the daemons records whatever they open, run or send that has `CANARY`.
"""

import json
import os
import pwd
import socket
from collections.abc import Iterator
from contextlib import closing, suppress
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec
import pytest
from covey.components.dcm.enrolment.messages import NONCE_BYTES, Application
from covey.errors import CoveyError, Denied, EnrolmentRefused, NotFound
from covey.testing import Cluster
from support.failover.devices import Devices
from support.nodes.as_other_user import call_as
from support.waiting import block_until

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.xdist_group("roles"),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user"),
]

VISITOR, APPLICATION, OPERATOR, ADMIN = "nobody", "bin", "daemon", "root"
CANARY = "canary"

HARMLESS_USES = {
    "none": "It has no arguments.",
    "lookup": "They are numbers and flags, or names that are looked up in memory or in the registry.",
    "expression": "As `lookup`, with an expression in covey's own language, which has no I/O.",
    "data": "They are stored or delivered, and not interpreted.",
}
CHECKED_USES = {
    "key": "test_a_key_that_was_not_discovered_reaches_no_command",
    "action": "test_free_text_below_admin_is_neither_code_nor_an_option",
    "change": "test_an_operator_cannot_change_what_runs_commands_or_writes_files",
    "plan": "test_an_operators_cluster_file_opens_and_runs_nothing",
    "rollback": "test_an_operator_cannot_roll_back_to_an_admins_command",
    "response": "test_an_operator_cannot_define_a_command_or_a_webhook",
    "device": "test_an_operator_can_only_ask_a_fence_device_for_its_status",
    "peer": "test_the_methods_for_other_nodes_refuse_local_users",
}
"""The uses that can reach a file, a command or an address, each with the test of its guard."""

AUDIT_HOOK = """\
import os, sys

log = os.open({log!r}, os.O_WRONLY | os.O_APPEND)
EVENTS = ("open", "os.", "subprocess.", "socket.", "http.client.", "shutil.", "glob.")

def record(event, arguments):
    if event.startswith(EVENTS) and {canary!r} in (text := repr(arguments)):
        os.write(log, f"{{event}} {{text[:300]}}\\n".encode())

sys.addaudithook(record)
"""

TEXT = {"Text": {"type": "string", "default": "-l"}}
NAME = {"Name": {"type": "string", "kind": "persistent"}}
CLASSES = {
    "Spool": {
        "version": 1,
        "key": ["Path"],
        "attributes": {"Path": NAME["Name"], "Files": {"type": "uint32", "kind": "dynamic"}},
        "actions": {
            "Script": {"arguments": TEXT},
            "Quoted": {"arguments": TEXT},
            "Typed": {"arguments": {"Count": {"type": "int32"}, "Mode": {"type": "string", "enum": ["-a", "b"]}}},
        },
        "exec": {
            "resources": [{"Path": "spool"}],
            "command": ["sh", "-c", "echo Files=$(ls {key.Path} | wc -l)"],
            "actions": {
                "Script": ["env", "sh", "-ec", "echo {Text} >> said"],
                "Quoted": ["sh", "-c", 'echo "$1" >> said', "sh", "{Text}"],
                "Typed": ["sh", "-c", "echo {Count} {Mode} >> said"],
            },
        },
    },
    "Note": {
        "version": 1,
        "key": ["Name"],
        "attributes": NAME | {"Text": {"type": "string", "kind": "persistent", "writable": True, "optional": True}},
        "exec": {
            "resources": [{"Name": "first"}],
            "get": ["sh", "-c", "echo Text=a", "{key.Name}"],
            "set": ["true", "{key.Name}", "{Text}"],
            "undefine": ["true", "{key.Name}"],
        },
    },
}


class Lab:
    """Two nodes with the classes above. `private` is a directory with one file, which only root can enter."""

    def __init__(self, cluster: Cluster, directory: Path, listener: socket.socket) -> None:
        self.cluster, self.directory = cluster, directory
        self.url = f"http://127.0.0.1:{listener.getsockname()[1]}/{CANARY}"
        self.private = directory / CANARY
        self.private.mkdir(0o700)
        self.secret = self.private / "secret"
        self.secret.touch(0o600)
        self.applied: dict[str, Any] = {}

    def call(self, user: str, *calls: tuple[str, dict[str, Any]]) -> list[dict[str, Any]]:
        """Call methods on the first node as a user, and return the result or error of each."""
        split = [(*method.rsplit(".", 1), arguments) for method, arguments in calls]
        return call_as(pwd.getpwnam(user).pw_uid, self.cluster[1].state, *split)

    def errors(self, user: str, *calls: tuple[str, dict[str, Any]]) -> list[str]:
        return [outcome.get("error", "") for outcome in self.call(user, *calls)]

    def apply(self, **sections: Any) -> Any:
        return self.cluster[1].call("dcm", "cluster_apply", text=cluster_file(sections), timeout=60)

    def take(self, path: Path) -> list[str]:
        """Return the lines of a file, and empty it."""
        lines = path.read_text().splitlines()
        path.write_text("")
        return lines

    def touched(self) -> list[str]:
        return self.take(self.directory / "audit")

    def said(self) -> list[str]:
        return self.take(self.cluster.folder / "said")


def cluster_file(sections: dict[str, Any]) -> str:
    return json.dumps({"covey": 1, **sections})


def has_spools(cluster: Cluster) -> bool:
    """Return whether each node has taken up the classes. Until then, it is ready with its earlier settings."""
    with suppress(CoveyError):
        return len(cluster[1].call("resources", "ls", cls="Spool")["items"]) == 2
    return False


@pytest.fixture(scope="module")
def running_lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    directory = tmp_path_factory.mktemp("roles")
    (directory / "audit").touch()
    (directory / "sitecustomize.py").write_text(AUDIT_HOOK.format(log=str(directory / "audit"), canary=CANARY))
    cluster = Cluster(2, isolation="inline", hardware=True, fresh=True, environment={"PYTHONPATH": str(directory)})
    with closing(cluster), socket.create_server(("127.0.0.1", 0)) as listener:
        cluster.folder.chmod(0o711)
        (cluster.folder / "spool").mkdir()
        (cluster.folder / "said").touch()
        for node in cluster:
            roles = f"security: {{roles: {{operator: [{OPERATOR}]}}, "
            node.file.write_text(node.file.read_text().replace("security: {", roles))
        cluster.up()
        lab = Lab(cluster, directory, listener)
        grant = {"users": [APPLICATION], "keys": ["/app/shop/"]}
        lab.applied = lab.apply(controllers={"exec": {"options": {"classes": CLASSES}}}, applications={"shop": grant})
        block_until(lambda: has_spools(cluster))
        cluster.wait_ready(allow_failed=True)
        for name in ("failover", "backups", "covey-queue", "covey-apps"):
            cluster[1].call("dcm", "component_wake", name=name)
        yield lab


@pytest.fixture
def lab(running_lab: Lab) -> Lab:
    running_lab.touched()
    running_lab.said()
    return running_lab


def find_methods(lab: Lab) -> dict[str, dict[str, Any]]:
    """Ask each service for the methods that need less than the role admin."""
    node = lab.cluster[1]
    services = {service for client in node.call("bus", "status")["parties"] for service in client["services"]}
    components = {each.name for each in entry_points(group="covey.components") if each.value.startswith("covey.")}
    assert services >= {"bus", "controller.exec", *components}, "a component must run for its methods to be found"
    return {
        f"{service}.{method['verb']}": method
        for service in sorted(services)
        for method in node.call(service, "describe")
        if method["role"] in ("look", "operator")
    }


def test_roles_txt_lists_exactly_the_non_admin_methods(lab: Lab) -> None:
    found = set()
    for name, method in find_methods(lab).items():
        service = "*" if method["verb"] in ("ping", "describe") else name.partition(".")[0]
        found.add((f"{service}.{method['verb']}", method["role"], " ".join(method["arguments"].get("properties", ()))))
    lines = Path(__file__).with_name("roles.txt").read_text().splitlines()
    rows = [[cell.strip() for cell in line.split("|")] for line in lines if not line.startswith("#")]
    assert {(name, role, arguments) for name, role, _, _, arguments in rows} == found
    assert {use for row in rows for use in row[3].split()} == HARMLESS_USES.keys() | CHECKED_USES.keys()
    assert set(CHECKED_USES.values()) <= globals().keys()


def fill_arguments(method: dict[str, Any], text: str) -> Iterator[dict[str, Any]]:
    """Yield arguments with the text wherever text fits, and then with a real class, so that the key is looked at."""
    values = {"string": text, "array": [text], "object": {"Path": text}, "integer": 1, "number": 0.01}
    arguments = {}
    for name, schema in method["arguments"].get("properties", {}).items():
        kinds = [each["type"] for each in schema.get("anyOf", [schema]) if each.get("type") in values]
        is_text = "string" in kinds or (kinds and kinds[0] in ("array", "object"))
        if is_text or (kinds and (name == "wait" or name in method["arguments"].get("required", ()))):
            arguments[name] = text if "string" in kinds else values[kinds[0]]
    if text in str(arguments):
        yield arguments
    if "cls" in arguments:
        yield from (arguments | {"cls": cls} for cls in ("Spool", "File"))


@pytest.mark.parametrize(
    "user",
    [
        pytest.param(VISITOR, marks=pytest.mark.extended),
        pytest.param(APPLICATION, marks=pytest.mark.extended),
        OPERATOR,
    ],
)
def test_no_method_takes_its_text_for_a_path_a_command_or_a_url(lab: Lab, user: str) -> None:
    calls = [
        (name, arguments)
        for name, method in find_methods(lab).items()
        for text in (str(lab.secret), f"../../../..{lab.secret}", lab.url)
        for arguments in fill_arguments(method, text)
    ]
    errors = lab.errors(user, *calls)
    assert len(errors) == len(calls) > 300
    assert [call for call, error in zip(calls, errors, strict=True) if error == "core.internal"] == []
    assert lab.touched() == []


@pytest.mark.parametrize("user", [VISITOR, OPERATOR])
def test_a_key_that_was_not_discovered_reaches_no_command(lab: Lab, user: str) -> None:
    marker = lab.private / user
    keys = [{"Path": f"$(touch {marker})"}, {"Path": str(lab.private)}]
    calls = [
        (method, {"cls": "Spool", "key": key, "node": node, **more})
        for key in keys
        for node in (1, 2)
        for method, more in (("controller.exec.read", {}), ("resources.show", {"fresh": True}))
    ]
    calls.append(("controller.file.read", {"cls": "File", "key": {"Path": str(lab.secret)}}))
    calls.append(("controller.service.read", {"cls": "Service", "key": {"Name": f"{CANARY}.service"}}))
    errors = lab.errors(user, *calls)
    assert not marker.exists()
    assert lab.touched() == []
    if user == VISITOR:
        assert set(errors) == {"bus.denied"}
        return
    assert set(errors) == {"resource.not_found"}
    direct, shown, local = lab.call(
        user,
        ("controller.exec.read", {"cls": "Spool", "key": {"Path": "spool"}, "node": 2}),
        ("resources.show", {"cls": "Spool", "key": "spool", "of_node": 2, "fresh": True}),
        ("resources.read_local", {"cls": "Spool", "ids": [str(lab.private)], "fresh": True}),
    )
    assert direct["result"]["attributes"]["Files"] == shown["result"]["attributes"]["Files"] == 0
    assert local["result"] == []


def test_an_admin_reads_any_key_and_the_audit_hook_sees_it(lab: Lab) -> None:
    (read,) = lab.call(ADMIN, ("controller.exec.read", {"cls": "Spool", "key": {"Path": str(lab.secret)}}))
    assert read["result"]["attributes"] == {"Files": 1}
    assert any(line.startswith("subprocess.Popen") for line in lab.touched())


def test_an_apply_warns_about_text_in_a_script(lab: Lab) -> None:
    warnings = [warning.partition(": ")[2] for warning in lab.applied["warnings"] if "as code" in warning]
    assert warnings == [
        "the value of {key.Path} would be run as code",
        "the value of {Text} would be run as code, so only an admin can pass it",
    ]


def run_action(action: str, node: int = 1, **arguments: Any) -> tuple[str, dict[str, Any]]:
    return "resources.run", {"cls": "Spool", "key": "spool", "of_node": node, "action": action, "arguments": arguments}


def test_free_text_below_admin_is_neither_code_nor_an_option(lab: Lab) -> None:
    code = "$(echo ran)"
    refused = [run_action("Script", 2, Text=code), run_action("Quoted", Text="--help")]
    assert lab.errors(OPERATOR, *refused) == ["bus.denied"] * 2
    assert lab.said() == []
    allowed = [
        run_action("Quoted", Text=code),
        run_action("Script"),
        run_action("Typed", 2, Count=-5, Mode="-a"),
    ]
    assert lab.errors(OPERATOR, *allowed) == [""] * 3
    assert lab.said() == [code, "-l", "-5 -a"]
    assert lab.errors(ADMIN, *refused) == [""] * 2
    assert lab.said() == ["ran", "--help"]


def test_a_detached_action_is_checked_too(lab: Lab) -> None:
    method, arguments = run_action("Script", 2, Text="$(echo ran)")
    (started,) = lab.call(OPERATOR, (method, arguments | {"detach": True}))

    def error() -> Any:
        return lab.cluster[1].call("resources", "action_wait", run=started["result"]["run"]).get("error")

    block_until(error)
    assert "would be run as code" in str(error())
    assert lab.said() == []


def test_an_operator_cannot_change_what_runs_commands_or_writes_files(lab: Lab) -> None:
    note = {"cls": "Note", "key": "first", "of_node": 2}
    calls = [
        ("resources.set", note | {"values": {"Text": CANARY}}),
        ("resources.undefine", note),
        ("resources.define", {"cls": "Note", "values": {"Name": CANARY}}),
        ("resources.define", {"cls": "File", "values": {"Path": str(lab.private / "new")}}),
        ("resources.define", {"cls": "Service", "values": {"Name": CANARY, "ShouldRun": True}}),
    ]
    assert lab.errors(OPERATOR, *calls) == ["bus.denied"] * len(calls)
    assert lab.errors(OPERATOR, ("resources.define", {"cls": "Spool", "values": {"Path": CANARY}})) != [""]
    assert lab.touched() == []


def responses(lab: Lab, path: Path) -> list[dict[str, Any]]:
    return [{"command": [str(path)]}, {"webhook": lab.url}, {"webhook": {"url": {"file": str(path)}}}]


def files_that_name(lab: Lab, path: Path) -> list[dict[str, Any]]:
    """Return a cluster file for each setting that can name a file, a program or a URL."""
    name, secret = str(path), {"file": str(path)}
    spool = {"class": "Spool", "values": {"Path": "spool"}}
    unit = {"class": "Service", "key": "a"}
    return [
        {"controllers": {"exec": {"options": {"files": [name]}}}},
        {"controllers": {"exec": {"options": {"files": [f"/$UNSET/..{name}"]}}}},
        {"controllers": {"ocf": {"options": {"root": name, "agents": {"a": {"agent": "ocf:a:b"}}}}}},
        {"resources": {"a": {"class": "File", "values": {"Path": name, "Content": "a", "Validate": [name]}}}},
        {"resources": {"a": {"class": "File", "values": {"Path": name, "Template": "a", "Variables": {"a": secret}}}}},
        {"resources": {"a": {"class": "Note", "values": {"Name": name}}}},
        {"resources": {"a": spool | {"rollout": {"check": [name]}}}},
        {"fencing": {"a": {"nodes": ["n2"], "agent": name, "parameters": {"password": secret}}}},
        {"backups": {"a": {"directory": name}}},
        {"failover": {"a": {"resources": [unit], "requires": [unit | {"key": "b", "check": [name]}], "fence": "none"}}},
        *({"responses": {"a": response}} for response in responses(lab, path)),
    ]


def plan(lab: Lab, user: str, files: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return lab.call(user, *(("dcm.cluster_apply", {"text": cluster_file(each), "plan": True}) for each in files))


def describe_plans(lab: Lab, files: list[dict[str, Any]], path: Path) -> list[str]:
    """Return what an operator learns from each plan, without the path."""
    outcomes = plan(lab, OPERATOR, files)
    parts = [
        each.get("message") or [each["result"][part] for part in ("warnings", "node_changes")] for each in outcomes
    ]
    return [str(each).replace(path.name, "") for each in parts]


def test_an_operators_cluster_file_opens_and_runs_nothing(lab: Lab) -> None:
    absent, files = lab.private / "absent", files_that_name(lab, lab.secret)
    assert describe_plans(lab, files, lab.secret) == describe_plans(lab, files_that_name(lab, absent), absent)
    errors = lab.errors(OPERATOR, *(("dcm.cluster_apply", {"text": cluster_file(each)}) for each in files))
    assert errors.pop(1) == "config.invalid"
    assert set(errors) == {"bus.denied"}
    assert lab.touched() == []


def test_an_operators_plan_neither_reads_a_unit_nor_renders_a_template(lab: Lab) -> None:
    trigger = {"class": "Service", "key": f"{CANARY}.service", "action": "Reload"}
    unit = {"resources": {"a": {"class": "Spool", "values": {"Path": "spool"}, "on_change": [trigger]}}}
    template = {"resources": {"a": {"class": "File", "values": {"Path": str(lab.secret), "Template": "{{ 1 / 0 }}"}}}}
    with_unit, with_template = plan(lab, OPERATOR, [unit, template])
    assert lab.touched() == []
    assert f"there is no {CANARY}.service" in str(with_unit["result"]["warnings"])
    assert with_template["result"]["warnings"] == [
        "the declarations were not checked on the nodes; only an admin's plan does that",
        "applying these changes requires the role admin",
    ]
    assert "division by zero" in plan(lab, ADMIN, [template])[0]["message"]


def test_a_plan_does_not_tell_an_operator_which_programs_exist(lab: Lab) -> None:
    def describe(path: Path) -> list[str]:
        service = {"resources": [{"class": "Service", "key": "a.service"}], "fence": [str(path)]}
        return describe_plans(lab, [{"failover": {"a": service}}], path)

    program = lab.private / "extant"
    program.touch(0o700)
    assert describe(program) == describe(lab.private / "absent")


def test_an_operator_cannot_roll_back_to_an_admins_command(lab: Lab) -> None:
    version = lab.apply(responses={"old": {"command": [str(lab.secret)]}})["current_version"]
    lab.cluster[1].call("resources", "response_undefine", name="old")
    assert lab.errors(OPERATOR, ("dcm.cluster_rollback", {"version": version})) == ["bus.denied"]


def test_an_operator_cannot_define_a_command_or_a_webhook(lab: Lab) -> None:
    texts = [cluster_file({"responses": {"a": each}}) for each in (*responses(lab, lab.secret), {"log": "info"})]
    calls = [("resources.condition_define", {"text": text, "file": str(lab.secret)}) for text in texts]
    assert lab.errors(OPERATOR, *calls) == ["bus.denied"] * 3 + [""]
    assert lab.touched() == []


def test_an_operator_can_only_ask_a_fence_device_for_its_status(lab: Lab) -> None:
    devices = Devices(lab.directory)
    lab.apply(fencing={"pdu": devices.entry("pdu", ["n2"])})
    calls = [("failover.fence", {"name": name, "test": test}) for name, test in (("n2", False), (CANARY, True))]
    refused, unknown, tested = lab.call(OPERATOR, *calls, ("failover.fence", {"name": "n2", "test": True}))
    assert (refused["error"], "error" in unknown) == ("bus.denied", True)
    assert [device["status"] for device in tested["result"]["devices"]] == ["on"]
    assert devices.calls == lab.touched() == []


def test_only_an_admin_can_force_a_move(lab: Lab) -> None:
    plain = ("failover.move", {"name": "absent", "to": "n2"})
    forced = ("failover.move", {"name": "absent", "to": "n2", "force": True})
    assert lab.errors(OPERATOR, plain, forced) == [NotFound.code, Denied.code]
    assert lab.errors(ADMIN, forced) == [NotFound.code]


def test_the_methods_for_other_nodes_refuse_local_users(lab: Lab) -> None:
    cluster = {"cluster_id": lab.cluster[1].call("dcm", "local")["cluster_id"]}
    calls = [
        ("dcm.called", cluster | {"to": "other"}),
        ("dcm.definition_gone", cluster),
        ("dcm.moved_away", cluster | {"definition_id": "0"}),
        ("dcm.whereabouts", cluster),
    ]
    assert lab.errors(OPERATOR, *calls) == ["bus.denied"] * len(calls)
    with pytest.raises(Denied):  # Even an admin lacks the key that the join port authenticates.
        lab.cluster[1].call("dcm", "join_message", body=b"")
    key, endpoint = "0" * 64, urlsplit(lab.url).netloc
    application = Application(cluster["cluster_id"], key, key, bytes(NONCE_BYTES), "id", "n3", (endpoint,))
    with pytest.raises(EnrolmentRefused):
        lab.cluster[1].call("dcm", "enrol", body=msgspec.msgpack.encode(application), proof=b"")
