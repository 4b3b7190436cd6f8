"""The controller `ocf`, with a minimal test agent. Debian's agents are tested in tests/netns."""

import json
import os
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from covey.controllers.api.base import Failed, Resource, Retry
from covey.controllers.builtin.ocf import Ocf, instance
from covey.controllers.builtin.ocf.metadata import class_name, convert_parameter, is_sensitive, read_metadata
from covey.controllers.runtime.options import create_controller
from covey.errors import PluginError
from covey.testing import Cluster, check_controller, run_covey

METADATA = """<?xml version="1.0"?>
<!DOCTYPE resource-agent SYSTEM "ra-api-1.dtd">
<resource-agent name="Tiny" version="1.0">
<version>1.1</version>
<longdesc lang="en">Keeps a file.
It is for tests.</longdesc>
<shortdesc lang="de">Eine Datei</shortdesc><shortdesc lang="en">A file that is there</shortdesc>
<parameters>
<parameter name="state" required="1">
  <shortdesc lang="en">The file</shortdesc><content type="string" default=""/>
</parameter>
<parameter name="depth"><content type="integer" default="3"/></parameter>
<parameter name="fast-mode"><content type="boolean" default="no"/></parameter>
<parameter name="passwd"><content type="string"/></parameter>
<parameter name="State"><content type="time" default="20s"/></parameter>
<parameter name="port"><content type="integer" default=""/></parameter>
<parameter name="version"><content type="string"/></parameter>
<parameter name="mode"><content type="select"><option value="a"/><option value="b"/></content></parameter>
<parameter name="file" required="1">
  <deprecated><replaced-with name="state"/></deprecated><content type="string"/>
</parameter>
</parameters>
<actions>
<action name="start" timeout="2min"/><action name="stop" timeout="90"/>
<action name="monitor" depth="10" timeout="600s" interval="1h"/>
<action name="monitor" timeout="500ms" interval="1min"/><action name="monitor" role="Promoted" timeout="80s"/>
<action name="promote" timeout="70s"/><action name="demote" timeout="70s"/>
<action name="reload" timeout="70s"/><action name="reload-agent" timeout="70s"/>
<action name="meta-data" timeout="5"/>
</actions>
</resource-agent>
"""

UNSHARE = ["unshare", "--net" if os.geteuid() == 0 else "-rn"]

AGENT = f"""#!/usr/bin/env -S {" ".join(UNSHARE)} sh
# A file named after an action replaces it. The state file holds the exit code of the monitor.
[ $1 = meta-data ] || echo "$1 $OCF_RESKEY_CRM_meta_interval $OCF_RESKEY_CRM_meta_timeout" >> "$OCF_ROOT/calls"
cd "$OCF_ROOT"
[ -e $1 ] && . ./$1
case $1 in
meta-data) cat <<'END'
{METADATA}END
;;
start|demote) echo 0 > "$OCF_RESKEY_state" ;;
promote) echo 8 > "$OCF_RESKEY_state" ;;
stop) rm -f "$OCF_RESKEY_state" ;;
monitor) [ -e "$OCF_RESKEY_state" ] || exit 7; exit "$(cat "$OCF_RESKEY_state")" ;;
esac
"""

Options = Callable[..., dict[str, Any]]


@pytest.fixture
def options(tmp_path: Path) -> Options:
    """Return a function that builds the options for a resource `tiny` from its parameters and settings."""
    if subprocess.run([*UNSHARE, "true"], check=False).returncode:
        pytest.skip("no network namespace can be made for the agent")
    agent = tmp_path / "resource.d" / "test-1" / "Tiny"
    agent.parent.mkdir(parents=True)
    agent.write_text(AGENT)
    agent.chmod(0o755)

    def make_options(parameters: dict[str, Any] | None = None, **settings: Any) -> dict[str, Any]:
        entry = {"agent": "ocf:test-1:Tiny", "parameters": {"state": "state", **(parameters or {})}, **settings}
        return {"root": str(tmp_path), "agents": {"tiny": entry}}

    return make_options


TINY = Resource("OcfTest1Tiny", {"Name": "tiny"}, "x")


def create_ocf(options: dict[str, Any]) -> Any:
    controller: Any = create_controller(Ocf, options)
    controller.describe()
    return controller


def recorded_calls(root: Path) -> list[str]:
    return (root / "calls").read_text().splitlines()


def test_metadata_becomes_a_class() -> None:
    assert class_name("test-1", "my.tiny_one") == "OcfTest1MyTinyOne"
    found = read_metadata("test", "Tiny", METADATA).describe_class()
    assert found["summary"] == "A file that is there"
    assert list(found["attributes"])[:10] == [
        *("Name", "State", "ExitCode", "Degraded", "Reason"),
        *("state", "depth", "fast_mode", "passwd", "State_"),
    ]
    assert found["attributes"]["state"] == {
        "type": "string",
        "kind": "persistent",
        "required": True,
        "sensitive": False,
        "summary": "The file",
    }
    assert [attribute["type"] for attribute in found["attributes"].values()][5:8] == ["string", "int64", "bool"]
    assert {name: entry["deadline"] for name, entry in found["actions"].items()} == {
        "Start": "120s",
        "Stop": "90s",
        "Monitor": "80s",
        **dict.fromkeys(("Promote", "Demote", "Reload", "ReloadAgent"), "70s"),
    }
    assert found["poll"] == {"every": "60s"}
    assert [convert_parameter(text, "int64") for text in ("x", "0x10", "true", "9" * 20, "-1")] == [
        None,
        16,
        None,
        None,
        -1,
    ]
    assert [convert_parameter(text, "bool") for text in ("maybe", "YES", "0")] == [None, True, False]


@pytest.mark.parametrize(
    ("message", "is_believed"),
    [
        ("Tiny: 72: Cannot fork", False),
        ("Tiny: fork: Resource temporarily unavailable", False),
        ("Tiny: fork: retry: Resource temporarily unavailable", True),
    ],
)
def test_an_agent_that_could_not_fork_does_not_prove_a_stop(
    options: Options, tmp_path: Path, message: str, is_believed: bool
) -> None:
    for action in ("monitor", "stop"):
        (tmp_path / action).write_text(f"echo '{message}' >&2")
    controller = create_ocf(options())
    assert controller.read(TINY)["State"] == ("stopped" if is_believed else "failed")
    if not is_believed:
        with pytest.raises(Failed, match="could not start a process"):
            controller.run(TINY, "Stop", {})


def test_secret_like_and_marked_parameters_are_sensitive() -> None:
    secrets = ["erlang_cookie", "test_pass", "monpassword", "secret", "api_key", "db_pw", "snmp_community"]
    others = ["erlang_cookie_file", "key_file", "port_hairpin", "passive", "ip"]
    assert [name for name in secrets + others if is_sensitive(name, ())] == secrets


BOMB = '<!DOCTYPE resource-agent [<!ENTITY a "aaaa"><!ENTITY b "&a;&a;">]><resource-agent>&b;</resource-agent>'


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        (BOMB, "declares the entity 'a'; entities are not allowed"),
        ('<!DOCTYPE r [<!ENTITY a SYSTEM "/etc/passwd">]><r>&a;</r>', "declares the entity 'a'"),
        ("<resource-agent>", "is not valid XML"),
        ("", "is not valid XML"),
        ("<agent/>", "is a <agent>, not a <resource-agent>"),
        ("<resource-agent><actions/></resource-agent>", "has no monitor action"),
    ],
)
def test_unusable_metadata_is_rejected(text: str, expected_text: str) -> None:
    with pytest.raises(ValueError, match=expected_text):
        read_metadata("test", "Tiny", text)


def test_parameters_become_attributes(options: Options) -> None:
    (entry,) = check_controller(Ocf, options({"depth": "5", "passwd": "hunter2", "mode": "a"}, sensitive=["mode"]))
    assert entry["attributes"] == {
        "state": "state",
        "depth": 5,
        "fast_mode": False,
        "State_": "20s",
        "passwd": "<redacted>",
        "mode": "<redacted>",
        "port": None,
        "version": None,
        "file": None,
        "State": "stopped",
        "ExitCode": 7,
        "Degraded": False,
        "Reason": None,
    }


def test_every_advertised_action_runs(options: Options, tmp_path: Path) -> None:
    controller = create_ocf(options())
    steps = {"Start": "running", "Promote": "promoted", "Demote": "running", "Reload": "running"}
    for action, state in (steps | {"ReloadAgent": "running", "Stop": "stopped"}).items():
        assert controller.run(TINY, action, {}) == {}
        assert controller.run(TINY, "Monitor", {})["State"] == state
    assert recorded_calls(tmp_path)[::2] == [
        *("start 0 120000", "promote 0 70000", "demote 0 70000"),
        *("reload 0 70000", "reload-agent 0 70000", "stop 0 90000"),
    ]


def test_each_monitor_exit_code_maps_to_a_state(options: Options, tmp_path: Path) -> None:
    controller = create_ocf(options())
    healthy = {0: "running", 7: "stopped", 8: "promoted", 190: "running", 191: "promoted"}
    for code in (*range(10), 127, 189, 190, 191, 192, 255):
        (tmp_path / "state").write_text(str(code))
        found = controller.read(TINY)
        assert (found["State"], found["ExitCode"]) == (healthy.get(code, "failed"), code)
        assert (found["Degraded"], found["Reason"] is None) == (code in (190, 191), code in (0, 7, 8))
    (tmp_path / "monitor").write_text("kill -9 $$")
    assert controller.read(TINY)["Reason"] == "terminated by signal 9"


@pytest.mark.parametrize(("action", "code"), [("Start", 7), ("Start", 8), ("Stop", 7), ("Stop", 190), ("Promote", 190)])
def test_unsuccessful_action_fails(options: Options, tmp_path: Path, action: str, code: int) -> None:
    (tmp_path / action.lower()).write_text(f"exit {code}")
    with pytest.raises(Failed, match=f"^{action} of tiny: exit code {code} "):
        create_ocf(options()).run(TINY, action, {})


def test_the_last_reason_is_reported_without_secrets(options: Options, tmp_path: Path) -> None:
    script = 'printf "%s\\n" noise ocf-exit-reason:first "ocf-exit-reason:no $OCF_RESKEY_version" >&2; exit 4'
    for action in ("start", "monitor"):
        (tmp_path / action).write_text(script)
    controller = create_ocf(options({"version": "s3cr3t-v"}, sensitive=["version"]))
    with pytest.raises(Failed, match=r"^Start of tiny: exit code 4 \(insufficient privilege\): no <redacted>$"):
        controller.run(TINY, "Start", {})
    assert controller.read(TINY)["Reason"].endswith(": no <redacted>")


def test_the_end_of_a_failed_actions_errors_is_logged_without_secrets(
    options: Options, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    script = 'seq 2000 >&2; printf "%s\\n" "$OCF_RESKEY_version is not permitted" ocf-exit-reason:failed >&2; exit 1'
    (tmp_path / "start").write_text(script)
    with pytest.raises(Failed, match=r"exit code 1: failed$"):
        create_ocf(options({"version": "s3cr3t-v"}, sensitive=["version"])).run(TINY, "Start", {})
    (message,) = caplog.messages
    assert message.endswith("2000\n<redacted> is not permitted\nocf-exit-reason:failed")
    assert len(message) < 2100


def test_only_the_first_monitor_is_a_probe(options: Options, tmp_path: Path) -> None:
    controller = create_ocf(options())
    for resource in (TINY, TINY, replace(TINY, poll_interval=2.5)):
        controller.read(resource)
    assert recorded_calls(tmp_path) == ["monitor 0 80000", "monitor 60000 80000", "monitor 2500 80000"]


def test_a_resource_that_was_not_started_stays_stopped(options: Options, tmp_path: Path) -> None:
    """Like an agent whose files are on storage that is mounted on another node."""
    (tmp_path / "monitor").write_text('[ "$OCF_RESKEY_CRM_meta_interval" = 0 ] && exit 7; exit 5')
    controller = create_ocf(options())
    assert [controller.read(TINY)["State"] for _ in range(3)] == ["stopped"] * 3
    controller.run(TINY, "Start", {})
    assert controller.read(TINY)["State"] == "failed"


def test_timeouts_can_be_set_for_each_resource(options: Options, tmp_path: Path) -> None:
    controller = create_ocf(options(timeouts={"monitor": "300ms", "start": "300ms", "stop": "1h"}))
    (found,) = controller.discover()
    assert 3600 < found.deadlines["actions"]["Stop"] < 3610 and 0.3 < found.deadlines["read"] < 10
    for action in ("start", "monitor"):
        (tmp_path / action).write_text("sleep 1000")
    assert controller.read(TINY) == {
        "State": "failed",
        "ExitCode": None,
        "Degraded": False,
        "Reason": "monitor timed out after 0.3 s",
    }
    with pytest.raises(Failed, match=r"Start of tiny: .* timed out after 0.3 s.*timeouts: \{start"):
        controller.run(TINY, "Start", {})
    with pytest.raises(PluginError, match="strat"):
        create_controller(Ocf, options(timeouts={"strat": "1s"}))


def test_actions_are_serialized_and_interrupt_a_hanging_monitor(
    options: Options, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(instance, "BUSY_WAIT_SECONDS", 0.05)
    controller = create_ocf(options())
    for name in ("began", "go"):
        os.mkfifo(tmp_path / name)
    for action in ("start", "monitor"):
        (tmp_path / action).write_text("echo > began; read x < go")
    with ThreadPoolExecutor() as pool:
        reading = pool.submit(controller.read, TINY)
        (tmp_path / "began").read_text()
        starting = pool.submit(controller.run, TINY, "Start", {})
        assert reading.result(60)["State"] is None
        (tmp_path / "began").read_text()
        assert controller.read(TINY)["Reason"] == "an action on tiny is in progress"
        for action in ("Monitor", "Stop"):
            with pytest.raises(Retry, match="an action on tiny is in progress"):
                controller.run(TINY, action, {})
        (tmp_path / "go").write_text("\n")
        assert starting.result(60) == {}


def test_invalid_entry_does_not_affect_the_others(options: Options, tmp_path: Path) -> None:
    given = options()
    given["agents"] |= {
        "typo": {"agent": "ocf:test-1:Tiny", "parameters": {"state": "s", "deph": "x"}},
        "bare": {"agent": "ocf:test-1:Tiny"},
        "empty": {"agent": "ocf:test-1:Tiny", "parameters": {"state": ""}},
        "absent": {"agent": "ocf:test-1:Tinny"},
        "mistyped": {"agent": "ocf:test-1:Tiny", "parameters": {"file": "s", "depth": "x", "CRM_meta_clone": "1"}},
    }
    found = {entry["key"]["Name"]: entry["attributes"] for entry in check_controller(Ocf, given)}
    assert {name: (entry["State"], entry["ExitCode"]) for name, entry in found.items()} == {
        **dict.fromkeys(("tiny", "mistyped"), ("stopped", 7)),
        **dict.fromkeys(("typo", "bare", "empty"), ("failed", 6)),
        "absent": ("failed", 5),
    }
    assert found["typo"]["Reason"] == "ocf:test-1:Tiny has no parameter 'deph' (did you mean 'depth'?)"
    assert "needs the parameter 'state'" in found["bare"]["Reason"]
    assert "Tinny does not exist (did you mean ocf:test-1:Tiny?)" in found["absent"]["Reason"]
    with pytest.raises(Failed, match=r"Stop of typo: .* no parameter 'deph'"):
        create_ocf(given).run(replace(TINY, key={"Name": "typo"}), "Stop", {})
    with pytest.raises(PluginError, match="write ocf:PROVIDER:TYPE"):
        create_controller(Ocf, {"agents": {"a": {"agent": "ocf:../x"}}})
    assert create_controller(Ocf).describe() == {}


def test_a_resource_recovers_when_its_agent_does(options: Options, tmp_path: Path) -> None:
    (tmp_path / "meta-data").write_text("exit 1")
    controller = create_ocf(options())
    list(controller.discover())
    assert controller.read(TINY)["Reason"] == "ocf:test-1:Tiny: meta-data: exit code 1"
    (tmp_path / "meta-data").unlink()
    list(controller.discover())
    assert controller.read(TINY)["State"] == "stopped"


CONTROLLERS = """
controllers:
  ocf:
    poll: 1s
    options:
      root: ROOT
      agents:
        tiny:
          agent: ocf:test-1:Tiny
          parameters: {state: state, version: 1.10, depth: 010, fast-mode: True, passwd: 1e3, mode: c}
          timeouts: {monitor: 6s}
        typo: {agent: 'ocf:test-1:Tiny', parameters: {state: s, deph: 1}, sensitive: [pasword]}
"""


@pytest.mark.slow
def test_config_check_deep_finds_wrong_parameters(options: Options, tmp_path: Path) -> None:
    file = tmp_path / "n1.yaml"
    node = "node: {name: n1, state_dir: /tmp, adapters: [127.1.0.1/16]}\nsecurity: {mode: open}"
    file.write_text(node + CONTROLLERS.replace("ROOT", str(tmp_path)))
    assert run_covey(["config", "check", str(file)], os.environ).code == 0
    result = run_covey(["config", "check", str(file), "--deep", "-o", "json"], os.environ)
    found = [
        (entry["line"], entry["severity"], entry["code"])
        for entry in json.loads(result.out)["data"]
        if entry["line"] > 2
    ]
    assert found == [(11, "warning", "config.bad_value"), *[(13, "error", "config.unknown_key")] * 2]
    assert result.code == 10


@pytest.mark.system
def test_on_a_node_values_arrive_as_written_and_a_hanging_monitor_fails(options: Options, tmp_path: Path) -> None:
    (tmp_path / "start").write_text("tr '\\0' '\\n' < /proc/$$/environ > environment")
    lab = Cluster(1, isolation="inline", hardware=True)
    try:
        node = lab[1]
        node.file.write_text(node.file.read_text() + CONTROLLERS.replace("ROOT", str(tmp_path)))
        lab.up()
        assert node.covey("resource", "run", "OcfTest1Tiny", "tiny", "Start").code == 0

        def states() -> dict[str, Any]:
            rows = node.covey("resource", "ls", "OcfTest1Tiny", "--fresh", "-o", "json").data
            return {row["key"]["Name"]: (row["attributes"]["State"], row["attributes"]["Reason"]) for row in rows}

        before = states()
        assert (before["tiny"][0], before["typo"][0]) == ("running", "failed")
        (tmp_path / "monitor").write_text("sleep 1000")
        assert states()["tiny"] == ("failed", "monitor timed out after 6 s")
    finally:
        lab.close()
    written = {f"OCF_RESKEY_{entry}" for entry in ("version=1.10", "depth=010", "fast-mode=True", "passwd=1e3")}
    assert written <= set((tmp_path / "environment").read_text().splitlines())
    assert "monitor 1000 6000" in recorded_calls(tmp_path)


def test_the_check_level_reaches_monitors_but_not_probes(options: Options, tmp_path: Path) -> None:
    (tmp_path / "monitor").write_text("echo $OCF_CHECK_LEVEL >> levels")
    controller = create_ocf(options(check_level=20))
    controller.read(TINY)
    controller.read(replace(TINY, probe=True))
    assert (tmp_path / "levels").read_text().split() == ["20", "0"]
