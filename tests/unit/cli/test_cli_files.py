"""What needs no daemon: `covey config`, `covey explain`, `covey version`."""

from __future__ import annotations

import json
import socket

import pytest
from covey import errors
from covey.bus.transport.keys import make_keys

GOOD = """\
node:
  name: n1
  state_dir: ./n1
  identity: generated
  adapters: [127.1.0.1/16]
  port: 7400
security: {mode: open}
"""


def test_a_good_file(covey, tmp_path) -> None:  # type: ignore[no-untyped-def]
    file = tmp_path / "n1.yaml"
    file.write_text(GOOD)
    answer = covey("config", "check", str(file))
    assert (answer.exit_code, answer.stdout) == (0, f"{file}: ok\n")
    assert json.loads(covey("config", "check", str(file), "-o", "json").stdout)["data"] == []
    shown = json.loads(covey("config", "show", str(file), "-o", "json").stdout)["data"]
    assert shown["node"]["state_dir"] == str(tmp_path / "n1")
    assert shown["isolation"] == "process"
    assert "node.port" in covey("config", "show", str(file)).stdout


def test_all_findings_at_once(covey, tmp_path) -> None:  # type: ignore[no-untyped-def]
    file = tmp_path / "n1.yaml"
    file.write_text(GOOD.replace("port: 7400", "port: x").replace("name:", "nmae:").replace("open", "opne"))
    answer = covey("config", "check", str(file), "-o", "json")
    assert answer.exit_code == 10
    findings = json.loads(answer.stdout)["data"]
    assert {found["line"] for found in findings} >= {2, 6, 7}
    assert {"code", "severity", "file", "line", "column", "message", "hint", "fix"} == set(findings[0])
    assert f"{file}:2:3: error[config.unknown_key]" in covey("config", "check", str(file)).stdout
    assert covey("config", "show", str(file)).exit_code == 10


def test_fix_mends_what_is_sure_and_names_it(covey, tmp_path) -> None:  # type: ignore[no-untyped-def]
    file = tmp_path / "n1.yaml"
    file.write_text(GOOD.replace("name:", "nmae:").replace("open", "opne"))
    answer = covey("config", "check", str(file), "--fix")
    assert (answer.exit_code, answer.stdout) == (0, f"{file}: ok\n")
    assert "nmae → name" in answer.stderr and "opne → open" in answer.stderr
    assert file.read_text() == GOOD


def test_the_key_file_is_checked_where_a_start_would_need_it(covey, tmp_path) -> None:  # type: ignore[no-untyped-def]
    file, key = tmp_path / "n1.yaml", tmp_path / "n1.key"
    file.write_text(GOOD.replace("{mode: open}", "{key: {file: n1.key}}"))

    def found() -> tuple[int, list[tuple[str, int, int]]]:
        answer = covey("config", "check", str(file), "-o", "json")
        return answer.exit_code, [
            (one["code"], one["line"], one["column"]) for one in json.loads(answer.stdout)["data"]
        ]

    assert found() == (10, [("security.key_missing", 7, 24)])
    assert "covey node init" in covey("config", "check", str(file)).stdout
    assert not key.exists()
    started = covey("node", "start", str(file))
    assert started.exit_code == 10
    assert "security.key_missing" in started.stderr
    make_keys(key)
    assert found() == (0, [])
    key.chmod(0o640)
    assert found() == (10, [("security.key_mode", 7, 24)])
    assert f"chmod 600 {key}" in covey("config", "check", str(file)).stdout
    assert covey("node", "start", str(file)).exit_code == 10
    key.chmod(0o600)
    key.write_text(key.read_text().replace("secret: ", "secret: x"))
    assert found() == (10, [("security.key_malformed", 7, 24)])
    file.write_text(GOOD.replace("{mode: open}", "{mode: open, key: {file: n1.key}}"))
    assert found() == (0, [])
    assert covey("explain", "security.key_mode").exit_code == 0


CARD = """
from covey import IdentitySource, hookimpl

@hookimpl
def covey_identity_sources():
    return [IdentitySource("card", lambda value, folder: "card-7")]
"""


def test_identity_sources_of_other_packages_are_known_by_name(covey, tmp_path, install) -> None:  # type: ignore[no-untyped-def]
    install("covey-card", {"card.py": CARD}, {"covey": {"card": "card"}})
    file = tmp_path / "n1.yaml"
    for name, code in (("card", 0), ("crad", 10)):
        file.write_text(GOOD.replace("generated", name))
        assert covey("config", "check", str(file)).exit_code == code
    assert "'card'" in covey("config", "check", str(file)).stdout


def test_a_source_whose_plugin_does_not_load_is_refused_with_its_reason(covey, tmp_path, install) -> None:  # type: ignore[no-untyped-def]
    install("covey-card", {"card.py": "import no_such_driver\n" + CARD}, {"covey": {"card": "card"}})
    file = tmp_path / "n1.yaml"
    file.write_text(GOOD.replace("generated", "card"))
    answer = covey("config", "check", str(file))
    assert answer.exit_code == 10
    assert "no_such_driver" in answer.stderr
    file.write_text(GOOD)
    assert covey("config", "check", str(file)).exit_code == 0


def test_no_file(covey, tmp_path) -> None:  # type: ignore[no-untyped-def]
    assert covey("config", "check", str(tmp_path / "none.yaml")).exit_code == 10
    assert covey("node", "start", str(tmp_path / "none.yaml")).exit_code == 10


def test_schema(covey) -> None:  # type: ignore[no-untyped-def]
    schema = json.loads(covey("config", "schema").stdout)
    assert schema["$schema"].startswith("https://json-schema.org/")
    assert json.loads(covey("config", "schema", "-o", "json").stdout)["data"] == schema


@pytest.mark.parametrize("code", sorted(errors.by_code))
def test_every_error_is_explained(code: str, covey) -> None:  # type: ignore[no-untyped-def]
    answer = covey("explain", code, "-o", "json")
    assert answer.exit_code == 0
    assert json.loads(answer.stdout)["data"]["code"] == code


@pytest.mark.parametrize("number", sorted(errors.EXIT_CODES))
def test_every_exit_code_is_explained(number: int, covey) -> None:  # type: ignore[no-untyped-def]
    answer = covey("explain", str(number))
    assert answer.exit_code == 0
    assert errors.EXIT_CODES[number] in answer.stdout


def test_explain_as_it_was_printed_and_mistyped(covey) -> None:  # type: ignore[no-untyped-def]
    assert "read_only" in covey("explain", "[registry.read_only]").stdout
    answer = covey("explain", "registry.readonly")
    assert (answer.exit_code, "registry.read_only" in answer.stderr) == (4, True)
    assert "bus.no_daemon" in covey("explain").stdout


def test_version(covey) -> None:  # type: ignore[no-untyped-def]
    assert covey("version").stdout.startswith("covey ")


def test_a_unit_is_written_once(covey, tmp_path) -> None:  # type: ignore[no-untyped-def]
    file, unit = tmp_path / "my node.yaml", tmp_path / "n1.service"
    file.write_text(GOOD)
    for written in (True, False):
        answer = covey("node", "install", str(file), "--unit", str(unit), "-o", "json")
        assert json.loads(answer.stdout)["data"] == {"unit": str(unit), "written": written}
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
def test_install_migrates_the_unmodified_unit_of_a_release(covey, tmp_path, release) -> None:  # type: ignore[no-untyped-def]
    file, unit = tmp_path / "n1.yaml", tmp_path / "n1.service"
    file.write_text(GOOD)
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


def test_the_machine_is_looked_at(covey, tmp_path) -> None:  # type: ignore[no-untyped-def]
    file = tmp_path / "n1.yaml"
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        file.write_text(
            f"node:\n  name: n1\n  adapters: [127.0.0.1/8, 192.0.2.77/24]\n  port: {port}\nsecurity:\n  mode: curve\n"
            "  key: {file: n1.key}\n"
        )
        make_keys(tmp_path / "n1.key")
        assert covey("config", "check", str(file)).exit_code == 0
        found = json.loads(covey("config", "check", str(file), "--deep", "-o", "json").stdout)["data"]
    places = [(one["code"], one["line"], one["column"]) for one in found]
    assert places == [("doctor.port_taken", 3, 14), ("doctor.not_here", 3, 27)]


def test_each_setting_has_an_origin(covey, tmp_path, monkeypatch) -> None:  # type: ignore[no-untyped-def]
    file = tmp_path / "n1.yaml"
    file.write_text(GOOD.replace("7400", "${env:PORT}"))
    monkeypatch.setenv("PORT", "7500")
    rows = json.loads(covey("config", "show", str(file), "--origin", "-o", "json").stdout)["data"]
    found = {one["setting"]: (one["value"], one["origin"]) for one in rows}
    line = GOOD[: GOOD.index("7400")].count("\n") + 1
    assert found["node.port"] == (7500, f"{file}:{line}, $PORT")
    assert found["liveness.interval"][1] == "default"
