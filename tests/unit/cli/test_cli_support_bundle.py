"""`covey support-bundle` without a daemon: what it reads from files, what it leaves out, and how it writes."""

import base64
import json
import os
import stat
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from covey.cli.support import archive
from covey.components.dcm.join_token import Token
from covey.components.dcm.plugins.declaration import contributions_of
from covey.components.dcm.plugins.loading import built_in_components
from covey.components.management.diagnostics.support.redactor import Redactor
from covey.components.management.diagnostics.support.settings import cluster_file_paths, redact_settings
from covey.testing import Answer, run_covey
from support.nodes.bundles import OpenedBundle

SECRET = "Zq7cluster-8f3a91c2d47be605a1f9e3b7c8d2046"
PASSWORD, VARIABLE, OPTION = "Zq7etcd-password", "Zq7from-the-environment", "Zq7inline-option"
TOKEN = Token("00" * 8, b"0123456789abcdef", "", 1).text()
PLANTED = (SECRET, PASSWORD, VARIABLE, OPTION, TOKEN)

NODE_FILE = f"""\
node: {{name: n1, state_dir: ./n1, adapters: [127.1.0.1/16], identity: {{value: '${{env:PLANTED}}'}}}}
cluster: {{name: prod, servers: [127.1.0.1], secret: {{file: secret}}}}
registry: {{engine: etcd, endpoints: ['http://127.0.0.1:2379'], user: covey, password: {{file: password}}}}
components: {{shop: {{options: {{dsn: {OPTION}}}}}}}
"""


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A stopped node whose log has every planted value, also in base64 and hex."""
    for name, text in {"n1.yaml": NODE_FILE, "secret": SECRET, "password": PASSWORD}.items():
        (tmp_path / name).write_text(f"{text}\n")
        (tmp_path / name).chmod(0o600)
    forms = [form(value.encode()).decode() for value in PLANTED[:-1] for form in (base64.b64encode, base64.b16encode)]
    entry = {"at": "now", "component": "dcm", "level": "info", "logger": "covey.x"}
    lines = [
        json.dumps({**entry, "message": f"saw {text}"})
        for text in (*PLANTED, *forms[::2], *map(str.lower, forms[1::2]))
    ]
    (tmp_path / "n1/dcm/logs").mkdir(parents=True)
    (tmp_path / "n1/dcm/logs/node.log").write_text("\n".join([*lines, ""]))
    return tmp_path


def run(directory: Path, *options: str, file: str = "out.tar.gz") -> Answer:
    words = ["support-bundle", f"{directory}/{file}", "--state", str(directory / "n1"), *options]
    return run_covey(words, {**os.environ, "PLANTED": VARIABLE})


def collect(directory: Path, *options: str) -> OpenedBundle:
    result = run(directory, *options)
    assert result.code == 0, result
    return OpenedBundle(directory / "out.tar.gz")


@pytest.mark.slow
def test_the_search_finds_each_form_of_a_value(directory: Path) -> None:
    bundle = collect(directory)
    for form in (b"x" + OPTION.encode(), base64.b64encode(b"x" + OPTION.encode()), OPTION.encode().hex().encode()):
        bundle.members["planted"] = form
        assert bundle.find([OPTION]) == [(OPTION, "planted")]


@pytest.mark.slow
def test_a_stopped_node_gives_its_settings_and_log_without_secrets(directory: Path) -> None:
    bundle = collect(directory, "--include-output")
    assert bundle.find(PLANTED) == []
    config = bundle["nodes/local/config.json"]
    assert (config["node"]["port"], config["cluster"]["secret"]) == (7400, {"file": str(directory / "secret")})
    assert config["components"]["shop"] == {"enabled": True, "options": {"dsn": "<redacted>"}}
    assert {entry["message"] for entry in bundle["nodes/local/node-log.json"]} == {"saw <redacted>"}
    assert bundle.manifest["not_searched_for"] == ["values in the cluster file", "values under /app/"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "line", ["pasword: Zq7on-a-bad-line", "Zq7on-a-bad-line: 1", "liveness: {interval: Zq7on-a-bad-line}"]
)
def test_an_invalid_node_file_gives_only_positions_and_codes(directory: Path, line: str) -> None:
    (directory / "n1.yaml").write_text(f"{NODE_FILE}{line}\n")
    bundle = collect(directory)
    assert bundle.find([*PLANTED, "Zq7on-a-bad-line"]) == []
    assert [each["line"] for each in bundle["nodes/local/config-findings.json"] if each["severity"] == "error"] == [5]
    assert "invalid" in bundle.missing["nodes/local/config.json"]


@pytest.mark.slow
def test_a_damaged_state_directory_gives_what_is_left(directory: Path) -> None:
    state = directory / "n1"
    os.mkfifo(state / "dcm/logs/audit.log")
    (state / "dcm/logs/boot.log").write_bytes(b'\xff\x00\n{"step": 1}\n[')
    for name in ("dcm/configuration/clusters.json", f"{'0' * 32}/core/crash.json"):
        (state / name).parent.mkdir(parents=True)
        (state / name).write_text("[1")
    bundle = collect(directory)
    assert "not a regular file" in bundle.missing["nodes/local/audit-log.json"]
    assert bundle["nodes/local/boot-log.json"] == [{"step": 1}]
    assert "unreadable" in bundle["nodes/local/crashes.json"][0]
    assert "doctor.damaged_file" in [finding["code"] for finding in bundle["nodes/local/doctor.json"]]
    assert bundle["nodes/local/node-log.json"]


@pytest.mark.slow
def test_without_any_files_the_bundle_says_what_is_missing(tmp_path: Path) -> None:
    bundle = collect(tmp_path)
    assert "--node-file" in bundle.missing["nodes/local/config.json"]
    assert "No such file" in bundle.missing["nodes/local/node-log.json"]


@pytest.mark.slow
def test_the_file_is_private_and_never_overwritten(directory: Path) -> None:
    before = set(directory.iterdir())
    collect(directory)
    file = directory / "out.tar.gz"
    assert set(directory.iterdir()) - before == {file}
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    content = file.read_bytes()
    assert "already exists" in run(directory).err
    assert file.read_bytes() == content
    assert "cannot write" in run(directory, file="absent/out.tar.gz").err


def test_a_file_beyond_the_size_limit_is_listed_as_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive, "MAX_CONTENT_BYTES", 100)
    bundle = archive.Bundle(False, False)
    for name in ("first", "second"):
        bundle.add(name, bytes(60))
    manifest = bundle.pack()[1]
    assert (manifest["files"], [each["file"] for each in manifest["missing"]]) == (["first"], ["second"])


@pytest.mark.parametrize(
    ("text", "cleaned"),
    [
        ("run failed: exit code 1: bad SECRET", "run failed: exit code 1: <redacted>"),
        ("start: exit code 6 (not configured): SECRET", "start: exit code 6 (not configured): <redacted>"),
        ("read: KeyError: 'SECRET'\nSECRET", "read: KeyError: <redacted>"),
        (
            'Traceback (most recent call last):\n  File "a.py", line 3, in f\n    SECRET\nOSError: [Errno 28] SECRET',
            'Traceback (most recent call last):<redacted>\nFile "a.py", line 3, in f\nOSError\nErrno 28',
        ),
        (
            "n:3:1: error[config.syntax]: SECRET\n  3 | SECRET\nn:4:2: error[config.tag]: SECRET",
            "n:3:1: error[config.syntax]: <redacted>\nn:4:2: error[config.tag]",
        ),
        ("/etc/n.yaml:7: 'SECRET' is taken literally", "/etc/n.yaml:7: <redacted>"),
        ("127.0.0.1:7400: connection refused", "127.0.0.1:7400: connection refused"),
    ],
)
def test_text_that_may_quote_anything_is_left_out(text: str, cleaned: str) -> None:
    assert Redactor().clean(text) == cleaned
    assert Redactor().clean(cleaned) == cleaned


def test_parts_of_a_withheld_value_are_found_and_covey_s_own_words_are_kept() -> None:
    redactor, long = Redactor(), "".join(map(str, range(100, 140)))
    redactor.allow(["db-host-1"])
    redactor.withhold([long, "curl -H 'Key: t0ken-inside' registry", "online", "db-host-1"])
    data = {"state": "online", "reason": f"registry on db-host-1: t0ken-inside, {long[:56]}…"}
    assert redactor.clean(data) == {"state": "online", "reason": "registry on db-host-1: <redacted>, <redacted>…"}


@pytest.mark.parametrize(
    "settings",
    [
        {"failover": {"db": {"fence": ["/bin/off", "SECRET"]}}},
        {"resources": {"note": {"class": "Note", "values": {"Pin": "SECRET"}}}},
        {"responses": {"post": {"webhook": {"url": "SECRET", "headers": {"A": "SECRET"}, "body": {"key": "SECRET"}}}}},
        {"controllers": {"ocf": {"options": {"agents": {"db": {"parameters": {"agent": "SECRET"}}}}}}},
        {"a-plugin": {"entry": ["SECRET"]}},
    ],
)
def test_a_cluster_setting_that_is_not_listed_shows_only_its_name(settings: dict[str, Any]) -> None:
    expected = json.loads(json.dumps(settings).replace("SECRET", "<redacted>"))
    shown = cluster_file_paths(map(contributions_of, built_in_components()))
    assert redact_settings(settings, shown, Redactor()) == expected


def test_the_marks_on_the_fields_decide_which_settings_are_shown() -> None:
    shown = {
        "failover": {"db": {"replicated": {"copies": 2}}},
        "resources": {"site": {"rollout": {"at_once": 1}, "after": ["unit"]}},
    }
    assert redact_settings(shown, cluster_file_paths([]), Mock()) == shown
    hidden = {"resources": {"site": {"values": {"Text": "hunter2"}, "rollout": {"check": ["curl", "hunter2"]}}}}
    assert "hunter2" not in str(redact_settings(hidden, cluster_file_paths([]), Mock()))
