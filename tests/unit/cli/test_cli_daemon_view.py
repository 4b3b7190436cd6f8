"""`config check` and `node install` judge files for the daemon's user and with the credentials of its unit."""

import json
import os
import pwd
from pathlib import Path

import pytest
from covey.bus.transport.keys import make_keys
from covey.cli.config import daemon_view
from covey.config import cluster_secret

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to give files to another user")

NODE = "node: {name: n1, state_dir: state}\ncluster: {name: c, servers: [n1], secret: {file: '%s'}}\n"


@pytest.fixture
def units(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "units/covey.service.d").mkdir(parents=True)
    monkeypatch.setattr(daemon_view, "UNIT_DIRECTORIES", (tmp_path / "units",))
    monkeypatch.delenv("CREDENTIALS_DIRECTORY", raising=False)
    cluster_secret.create(tmp_path / "secret")
    return tmp_path / "units"


def give_away(*paths: Path) -> None:
    for path in paths:
        os.chown(path, pwd.getpwnam("nobody").pw_uid, -1)


def hints(covey, file: Path, *options: str) -> list[str]:
    return [
        row["hint"] for row in json.loads(covey("config", "check", str(file), *options, "-o", "json").stdout)["data"]
    ]


@as_root
def test_root_checks_for_the_user_of_the_unit(covey, tmp_path: Path, units: Path) -> None:
    file, key, secret = tmp_path / "n1.yaml", tmp_path / "state/node.key", tmp_path / "secret"
    file.write_text(NODE % "secret")
    install = ("node", "install", str(file), "--unit", str(units / "covey.service"))
    assert covey(*install).exit_code == 0
    (units / "covey.service.d/user.conf").write_text("[Service]\nUser=nobody\n")
    key.parent.mkdir()
    make_keys(key)
    assert sorted(hints(covey, file)) == [f"chown nobody {secret}", f"chown nobody {key}"]
    give_away(key, secret)
    assert hints(covey, file) == []
    assert "choose another directory or user" in hints(covey, file, "--deep")
    assert covey(*install).exit_code == 0

    (units / "covey.service.d/user.conf").unlink()
    assert hints(covey, file) == [f"chown root {key}, or run the daemon as its owner"]


@as_root
def test_without_a_unit_root_checks_for_the_owner_of_the_state(covey, tmp_path: Path, units: Path) -> None:
    file, key = tmp_path / "n1.yaml", tmp_path / "state/node.key"
    file.write_text(NODE % "secret")
    key.parent.mkdir()
    make_keys(key)
    give_away(key.parent, key, tmp_path / "secret")
    result = covey("config", "check", str(file))
    assert result.exit_code == 0 and "User=nobody" in result.stderr


def test_a_credential_is_checked_at_its_source_or_reported_as_unchecked(covey, tmp_path: Path, units: Path) -> None:
    file = tmp_path / "n1.yaml"
    file.write_text(NODE % "${env:CREDENTIALS_DIRECTORY}/cluster.secret")
    installed = covey("node", "install", str(file), "--unit", str(units / "covey.service"))
    assert installed.exit_code == 0 and "cluster.secret was not checked" in installed.stderr

    drop_in = f"[Service]\nUser=nobody\nLoadCredential=cluster.secret:{tmp_path}/secret\n"
    (units / "covey.service.d/user.conf").write_text(drop_in)
    checked = covey("config", "check", str(file))
    assert checked.exit_code == 0 and "not checked" not in checked.stderr
    (tmp_path / "secret").write_text("short\n")
    assert "too weak" in covey("config", "check", str(file)).stdout
    assert "CREDENTIALS_DIRECTORY" not in os.environ
