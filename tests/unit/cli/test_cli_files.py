"""Commands that work without a daemon: `config`, `explain`, `version` and `node install`."""

import json
import socket

import pytest
from covey import errors
from covey.bus.transport.keys import make_keys

VALID_CONFIG = """\
node:
  name: n1
  state_dir: ./n1
  identity: generated
  adapters: [127.1.0.1/16]
  port: 7400
security: {mode: open}
"""


def test_valid_file_passes_check_and_is_shown(covey, tmp_path) -> None:
    file = tmp_path / "n1.yaml"
    file.write_text(VALID_CONFIG)
    result = covey("config", "check", str(file))
    assert (result.exit_code, result.stdout) == (0, f"{file}: ok\n")
    assert json.loads(covey("config", "check", str(file), "-o", "json").stdout)["data"] == []
    shown = json.loads(covey("config", "show", str(file), "-o", "json").stdout)["data"]
    assert shown["node"]["state_dir"] == str(tmp_path / "n1")
    assert shown["isolation"] == "process"
    assert "node.port" in covey("config", "show", str(file)).stdout


def test_check_reports_all_findings_at_once(covey, tmp_path) -> None:
    file = tmp_path / "n1.yaml"
    file.write_text(VALID_CONFIG.replace("port: 7400", "port: x").replace("name:", "nmae:").replace("open", "opne"))
    result = covey("config", "check", str(file), "-o", "json")
    assert result.exit_code == 10
    findings = json.loads(result.stdout)["data"]
    assert {finding["line"] for finding in findings} >= {2, 6, 7}
    assert {"code", "severity", "file", "line", "column", "message", "hint", "fix"} == set(findings[0])
    assert f"{file}:2:3: error[config.unknown_key]" in covey("config", "check", str(file)).stdout
    assert covey("config", "show", str(file)).exit_code == 10


def test_fix_corrects_unambiguous_typos_and_reports_them(covey, tmp_path) -> None:
    file = tmp_path / "n1.yaml"
    file.write_text(VALID_CONFIG.replace("name:", "nmae:").replace("open", "opne"))
    result = covey("config", "check", str(file), "--fix")
    assert (result.exit_code, result.stdout) == (0, f"{file}: ok\n")
    assert "nmae → name" in result.stderr and "opne → open" in result.stderr
    assert file.read_text() == VALID_CONFIG


def test_check_validates_the_key_file_as_start_does(covey, tmp_path) -> None:
    file, key = tmp_path / "n1.yaml", tmp_path / "n1.key"
    file.write_text(VALID_CONFIG.replace("{mode: open}", "{key: {file: n1.key}}"))

    def check() -> tuple[int, list[tuple[str, int, int]]]:
        result = covey("config", "check", str(file), "-o", "json")
        return result.exit_code, [
            (finding["code"], finding["line"], finding["column"]) for finding in json.loads(result.stdout)["data"]
        ]

    assert check() == (10, [("security.key_missing", 7, 24)])
    assert "covey node init" in covey("config", "check", str(file)).stdout
    assert not key.exists()
    started = covey("node", "start", str(file))
    assert started.exit_code == 10
    assert "security.key_missing" in started.stderr
    make_keys(key)
    assert check() == (0, [])
    key.chmod(0o640)
    assert check() == (10, [("security.key_mode", 7, 24)])
    assert f"chmod 600 {key}" in covey("config", "check", str(file)).stdout
    assert covey("node", "start", str(file)).exit_code == 10
    key.chmod(0o600)
    key.write_text(key.read_text().replace("secret: ", "secret: x"))
    assert check() == (10, [("security.key_malformed", 7, 24)])
    file.write_text(VALID_CONFIG.replace("{mode: open}", "{mode: open, key: {file: n1.key}}"))
    assert check() == (0, [])
    assert covey("explain", "security.key_mode").exit_code == 0


CARD_PLUGIN = """
from covey import IdentitySource, hookimpl

@hookimpl
def covey_identity_sources():
    return [IdentitySource("card", lambda value, folder: "card-7")]
"""


def test_check_knows_identity_sources_of_plugins(covey, tmp_path, install) -> None:
    install("covey-card", {"card.py": CARD_PLUGIN}, {"covey": {"card": "card"}})
    file = tmp_path / "n1.yaml"
    for name, code in (("card", 0), ("crad", 10)):
        file.write_text(VALID_CONFIG.replace("generated", name))
        assert covey("config", "check", str(file)).exit_code == code
    assert "'card'" in covey("config", "check", str(file)).stdout


def test_identity_source_of_broken_plugin_is_rejected_with_the_import_error(covey, tmp_path, install) -> None:
    install("covey-card", {"card.py": "import no_such_driver\n" + CARD_PLUGIN}, {"covey": {"card": "card"}})
    file = tmp_path / "n1.yaml"
    file.write_text(VALID_CONFIG.replace("generated", "card"))
    result = covey("config", "check", str(file))
    assert result.exit_code == 10
    assert "no_such_driver" in result.stderr
    file.write_text(VALID_CONFIG)
    assert covey("config", "check", str(file)).exit_code == 0


def test_missing_file_exits_with_10(covey, tmp_path) -> None:
    assert covey("config", "check", str(tmp_path / "none.yaml")).exit_code == 10
    assert covey("node", "start", str(tmp_path / "none.yaml")).exit_code == 10


def test_schema_is_printed_as_json_schema(covey) -> None:
    schema = json.loads(covey("config", "schema").stdout)
    assert schema["$schema"].startswith("https://json-schema.org/")
    assert json.loads(covey("config", "schema", "-o", "json").stdout)["data"] == schema


@pytest.mark.parametrize("code", sorted(errors.by_code))
def test_every_error_is_explained(code: str, covey) -> None:
    result = covey("explain", code, "-o", "json")
    assert result.exit_code == 0
    assert json.loads(result.stdout)["data"]["code"] == code


@pytest.mark.parametrize("number", sorted(errors.EXIT_CODES))
def test_every_exit_code_is_explained(number: int, covey) -> None:
    result = covey("explain", str(number))
    assert result.exit_code == 0
    assert errors.EXIT_CODES[number] in result.stdout


def test_explain_accepts_brackets_and_suggests_for_typos(covey) -> None:
    assert "read_only" in covey("explain", "[registry.read_only]").stdout
    result = covey("explain", "registry.readonly")
    assert (result.exit_code, "registry.read_only" in result.stderr) == (4, True)
    assert "bus.no_daemon" in covey("explain").stdout


def test_version_command_prints_the_version(covey) -> None:
    assert covey("version").stdout.startswith("covey ")


def test_install_is_idempotent_and_keeps_a_modified_unit(covey, tmp_path) -> None:
    file, unit = tmp_path / "my node.yaml", tmp_path / "n1.service"
    file.write_text(VALID_CONFIG)
    for written in (True, False):
        result = covey("node", "install", str(file), "--unit", str(unit), "-o", "json")
        assert json.loads(result.stdout)["data"] == {"unit": str(unit), "written": written}
    assert f'node start "{file}"\n' in unit.read_text() and "Type=notify" in unit.read_text()
    unit.write_text(unit.read_text().replace("\n# ", "\n# An older comment. "))
    assert covey("node", "install", str(file), "--unit", str(unit)).exit_code == 0
    assert "An older comment" in unit.read_text()
    unit.write_text("mine")
    assert covey("node", "install", str(file), "--unit", str(unit)).exit_code == 5
    assert unit.read_text() == "mine"
    assert covey("node", "install", str(file), "--unit", str(tmp_path / "no" / "x")).exit_code == 1


RELEASED_UNIT = """\
[Unit]
Description=covey node n1
Documentation=man:systemd.service(5)
Wants=network-online.target
After=network-online.target

[Service]
Type=notify
{exec_start}
ExecReload=/bin/kill -HUP $MAINPID
Restart=on-failure
RestartSec=2s
WatchdogSec=30s
{kill_mode}
TimeoutStopSec=30s
LimitNOFILE=65536

[Install]
WantedBy=multi-user.target
"""
RELEASED_KILL_MODES = {
    "52fbf17": "# An orderly end leaves the cluster first; whatever is left then is killed.\nKillMode=mixed",
    "6645589": "# Daemons that actions start stay in this unit's control group, and must survive a restart of covey.\n"
    "# The node's own processes, and commands that are still running, end with the main process.\n"
    "KillMode=process\nOOMPolicy=continue",
}


@pytest.mark.parametrize("release", RELEASED_KILL_MODES)
def test_install_migrates_the_unmodified_unit_of_a_release(covey, tmp_path, release) -> None:
    file, unit = tmp_path / "n1.yaml", tmp_path / "n1.service"
    file.write_text(VALID_CONFIG)
    install = ("node", "install", str(file), "--unit", str(unit), "-o", "json")
    covey(*install)
    current = unit.read_text()
    (exec_start,) = [line for line in current.splitlines() if line.startswith("ExecStart=")]
    released = RELEASED_UNIT.format(exec_start=exec_start, kill_mode=RELEASED_KILL_MODES[release])
    unit.write_text(released + "# Mine.\n")
    assert json.loads(covey(*install).stdout)["data"]["written"]
    assert unit.read_text() == current + "# Mine.\n"
    unit.write_text(released.replace("RestartSec=2s", "RestartSec=5s"))
    assert covey(*install).exit_code == 5


def test_deep_check_finds_used_port_and_foreign_address(covey, tmp_path) -> None:
    file = tmp_path / "n1.yaml"
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        port = listener.getsockname()[1]
        file.write_text(
            f"node:\n  name: n1\n  adapters: [127.0.0.1/8, 192.0.2.77/24]\n  port: {port}\n  identity: generated\n"
            "  state_dir: state\nsecurity:\n  mode: curve\n  key: {file: n1.key}\n"
        )
        make_keys(tmp_path / "n1.key")
        assert covey("config", "check", str(file)).exit_code == 0
        findings = json.loads(covey("config", "check", str(file), "--deep", "-o", "json").stdout)["data"]
    positions = [(finding["code"], finding["line"], finding["column"]) for finding in findings]
    assert positions == [("doctor.port_taken", 3, 14), ("doctor.not_here", 3, 27)]


def test_each_setting_has_an_origin(covey, tmp_path, monkeypatch) -> None:
    file = tmp_path / "n1.yaml"
    file.write_text(VALID_CONFIG.replace("7400", "${env:PORT}"))
    monkeypatch.setenv("PORT", "7500")
    rows = json.loads(covey("config", "show", str(file), "--origin", "-o", "json").stdout)["data"]
    settings = {row["setting"]: (row["value"], row["origin"]) for row in rows}
    line = VALID_CONFIG[: VALID_CONFIG.index("7400")].count("\n") + 1
    assert settings["node.port"] == (7500, f"{file}:{line}, $PORT")
    assert settings["liveness.interval"][1] == "default"


def test_an_incomplete_override_is_a_warning_only_on_a_host_that_may_get_the_rest_from_its_cluster(
    covey, tmp_path
) -> None:
    file = tmp_path / "n1.yaml"

    def findings(section: str, parameters: str = "parameters") -> list[tuple[str, str]]:
        override = f"controllers: {{ocf: {{options: {{agents: {{a: {{{parameters}: {{nic: eth2}}}}}}}}}}}}\n"
        file.write_text(
            "node: {name: n1, state_dir: s, adapters: [127.1.0.1/16]}\nsecurity: {mode: open}\n" + section + override
        )
        rows = json.loads(covey("config", "check", str(file), "-o", "json").stdout)["data"]
        return [(row["severity"], row["code"]) for row in rows]

    cluster = "cluster: {name: c, servers: [n1], enrol: false}\n"
    assert findings("") == [("error", "config.missing")]
    assert findings(cluster) == [("warning", "config.missing")]
    assert ("error", "config.unknown_key") in findings(cluster, "paramters")
