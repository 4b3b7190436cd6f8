"""The node's configuration file. Most invalid examples are in `bad/`."""

import os
from pathlib import Path

import pytest
from covey import errors
from covey.config.fields.names import name_problem
from covey.config.node import Identity, NodeConfig, NodeSection, Security, check_node, load_node

CONTROLLERS = {"host", "filesystem", "adapter"}
SOURCES = {"machine-id", "dmi", "generated", "file", "command", "value", "card"}
MINIMAL = "node: {name: n1, adapters: [127.1.0.1/16]}\nsecurity: {mode: open}\n"
COMPLETE = """\
# yaml-language-server: $schema=covey-node.schema.json
node:
  name: n1
  state_dir: ./n1
  identity: machine-id                   # machine-id | dmi | generated | {file: PATH} | {value: TEXT}
  adapters: [127.1.0.1/16, 127.2.0.1/16] # or: auto
  port: 7400                             # peers; the join port is port + 1
security:
  mode: open                             # curve | open (loopback adapters only)
  key: {file: n1.key}
  roles: {admin: [root], operator: []}
isolation: process                       # process | inline
liveness: {interval: 1s}
controllers:
  filesystem: {poll: 30s}
  host: {enabled: false}
"""


def write(directory: Path, text: str) -> Path:
    path = directory / "node.yaml"
    path.write_text(text)
    return path


def load_valid(directory: Path, text: str, **env: str) -> NodeConfig:
    path = write(directory, text)
    assert check_node(path, controllers=CONTROLLERS, identity_sources=SOURCES, env=env) == []
    return load_node(path, controllers=CONTROLLERS, identity_sources=SOURCES, env=env)


def codes(directory: Path, text: str) -> list[str]:
    return [finding.code for finding in check_node(write(directory, text), identity_sources=SOURCES, env={})]


def test_complete_file_is_loaded(tmp_path: Path) -> None:
    config = load_valid(tmp_path, COMPLETE)
    assert config.node.name == "n1"
    assert config.node.state_dir == tmp_path / "n1"
    assert config.node.identity == Identity(source="machine-id")
    assert config.node.adapters == ("127.1.0.1/16", "127.2.0.1/16")
    assert config.node.port == 7400
    assert config.security.mode == "open"
    assert config.security.key is not None
    assert config.security.key.file == tmp_path / "n1.key"
    assert config.security.roles.admin == ("root",)
    assert config.isolation == "process"
    assert config.liveness.interval == 1.0
    assert config.controllers["filesystem"].poll == 30.0
    assert config.controllers["filesystem"].enabled
    assert not config.controllers["host"].enabled


def test_minimal_file_gets_the_defaults(tmp_path: Path) -> None:
    config = load_valid(tmp_path, MINIMAL)
    assert config.node.state_dir == Path("/var/lib/covey")
    assert config.node.identity == Identity(source="machine-id")
    assert config.node.port == 7400
    assert config.security.key is None
    assert config.security.roles.admin == config.security.roles.operator == ()
    assert config.isolation == "process"
    assert config.liveness.interval == 1.0
    assert config.controllers == {}


def test_settings_are_immutable(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="frozen"):
        load_valid(tmp_path, MINIMAL).node.port = 1


def test_settings_can_be_made_in_python() -> None:
    node = NodeSection(
        name="n1", state_dir=Path("/s"), identity=Identity(source="value", value="x"), adapters=("::1/128",)
    )
    config = NodeConfig(node=node, security=Security(mode="open"))
    assert config.node.identity.value == "x"
    assert config.liveness.interval == 1.0


@pytest.mark.parametrize(
    ("written", "source", "value"),
    [
        ("dmi", "dmi", None),
        ("generated", "generated", None),
        ("card", "card", None),
        ("{card: {slot: 2}}", "card", {"slot": 2}),
        ("{value: node-17}", "value", "node-17"),
        ("{command: [/bin/id, -u]}", "command", ("/bin/id", "-u")),
        ("{file: /etc/id}", "file", "/etc/id"),
        ("{machine-id: ~}", "machine-id", None),
    ],
)
def test_identity_sources_are_parsed(tmp_path: Path, written: str, source: str, value: object) -> None:
    text = MINIMAL.replace("name: n1", f"name: n1, identity: {written}")
    assert load_valid(tmp_path, text).node.identity == Identity(source=source, value=value)


def test_paths_are_relative_to_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "etc").mkdir()
    text = MINIMAL.replace("name: n1", "name: n1, state_dir: ../s, identity: {file: id}")
    write(tmp_path / "etc", text)
    monkeypatch.chdir(tmp_path)
    config = load_node("etc/node.yaml")
    assert config.node.state_dir == tmp_path / "s"
    assert config.node.identity.value == str(tmp_path / "etc" / "id")


def test_environment_variables_are_substituted(tmp_path: Path) -> None:
    text = COMPLETE.replace("7400 ", "${env:PORT:-7400} ").replace("1s}", "'${env:INTERVAL}'}")
    config = load_valid(tmp_path, text, PORT="7500", INTERVAL="250ms")
    assert (config.node.port, config.liveness.interval) == (7500, 0.25)


def test_addresses_are_normalised(tmp_path: Path) -> None:
    text = MINIMAL.replace("[127.1.0.1/16]", '["0:0:0:0:0:0:0:1/128", 127.0.0.1/08]')
    assert load_valid(tmp_path, text).node.adapters == ("::1/128", "127.0.0.1/8")


@pytest.mark.parametrize("written", ["127.1.0.1/32", "127.1.0.0/31", "127.1.0.0/32", '"::1/128"'])
def test_valid_adapter_addresses_are_accepted(tmp_path: Path, written: str) -> None:
    assert codes(tmp_path, MINIMAL.replace("127.1.0.1/16", written)) == []


@pytest.mark.parametrize(
    "written",
    [
        "127.1.0.1/33",
        "127.1.0.1/0",
        "127.1.0.1/",
        "127.1.0.1/x",
        "127.1.0.255/24",
        "0.0.0.0/8",
        "224.0.0.1/8",
        "''",
        '"::ffff:127.0.0.1/128"',
        '"::/64"',
        "127.1/16",
        "localhost/8",
        "127.1.0.1/16/16",
    ],
)
def test_invalid_adapter_addresses_are_rejected(tmp_path: Path, written: str) -> None:
    assert codes(tmp_path, MINIMAL.replace("127.1.0.1/16", written)) == ["config.bad_address"]


def test_the_longest_socket_must_fit(tmp_path: Path) -> None:
    max_length = 107 - len(os.fsencode("/run/events.sock")) - 1
    for length, fits in ((max_length, True), (max_length + 1, False), (max_length + 30, False)):
        text = MINIMAL.replace("name: n1", f"name: n1, state_dir: /{'x' * length}")
        findings = check_node(write(tmp_path, text), env={})
        assert [finding.code for finding in findings] == ([] if fits else ["config.path_too_long"])
        if findings:
            excess = length - max_length
            assert f"is {excess} bytes too long" in findings[0].message


def test_socket_path_length_is_counted_in_bytes(tmp_path: Path) -> None:
    text = MINIMAL.replace("name: n1", f"name: n1, state_dir: /{'é' * 60}")
    assert codes(tmp_path, text) == ["config.path_too_long"]


def test_disabled_unknown_controller_is_only_a_warning(tmp_path: Path) -> None:
    path = write(tmp_path, MINIMAL + "controllers:\n  gpu: {enabled: false}\n  gpus: {}\n")
    findings = check_node(path, controllers=CONTROLLERS, env={})
    assert [(finding.code, finding.severity, finding.line) for finding in findings] == [
        ("config.unknown_controller", "warning", 4),
        ("config.unknown_controller", "error", 5),
    ]
    path.write_text(MINIMAL + "controllers:\n  gpu: {enabled: false}\n")
    assert not load_node(path, controllers=CONTROLLERS, env={}).controllers["gpu"].enabled


def test_without_the_installed_names_any_name_passes(tmp_path: Path) -> None:
    path = write(tmp_path, MINIMAL.replace("name: n1", "name: n1, identity: tpm") + "controllers: {gpu: {}}\n")
    assert check_node(path, env={}) == []


NON_LOOPBACK = ("auto", "[10.0.0.1/8]", "[127.0.0.1/8, 10.0.0.1/8]", '["fe80::1/64"]', '["fe80::1%eth0/64"]')


@pytest.mark.parametrize("adapters", NON_LOOPBACK)
def test_an_address_beyond_loopback_needs_a_key(tmp_path: Path, adapters: str) -> None:
    text = MINIMAL.replace("[127.1.0.1/16]", adapters)
    for security in ("mode: open", "mode: open, key: {file: n1.key}", "mode: curve", "roles: {}"):
        with pytest.raises(errors.InvalidFile):
            load_node(write(tmp_path, text.replace("mode: open", security)), env={})
    config = load_valid(tmp_path, text.replace("mode: open", "key: {file: n1.key}"))
    assert config.security.mode == "curve"
    assert config.security.key is not None
    assert config.security.key.file == tmp_path / "n1.key"


def test_settings_made_in_python_need_the_key_too() -> None:
    with pytest.raises(ValueError, match="has no 'key'"):
        Security(mode="curve")


def check_with_key_problem(
    path: Path, checked_files: list[Path], problem: errors.CoveyError | None
) -> list[tuple[str, int, int, str, str]]:
    def check_key(file: Path) -> errors.CoveyError | None:
        checked_files.append(file)
        return problem

    findings = check_node(path, env={}, check_key=check_key)
    if problem is not None and findings:
        with pytest.raises(errors.InvalidFile, match=problem.code):
            load_node(path, env={}, check_key=check_key)
    return [(finding.code, finding.line, finding.column, finding.message, finding.hint) for finding in findings]


def test_key_file_is_checked_at_its_resolved_path(tmp_path: Path) -> None:
    text = MINIMAL.replace("mode: open", "key: {file: keys/../n1.key}")
    checked_files: list[Path] = []
    assert check_with_key_problem(write(tmp_path, text), checked_files, None) == []
    assert checked_files == [tmp_path / "n1.key"]
    problem = errors.KeyMode("n1.key has mode 0644", "chmod 600 n1.key")
    assert check_with_key_problem(write(tmp_path, text), checked_files, problem) == [
        ("security.key_mode", 2, 24, "n1.key has mode 0644", "chmod 600 n1.key")
    ]


def test_unused_key_file_is_not_checked(tmp_path: Path) -> None:
    checked_files: list[Path] = []
    text = MINIMAL.replace("mode: open", "mode: open, key: {file: n1.key}")
    assert check_with_key_problem(write(tmp_path, text), checked_files, errors.KeyMissing("it is not there")) == []
    assert checked_files == []


def test_role_of_unknown_user_is_a_warning_with_a_suggestion(tmp_path: Path) -> None:
    text = MINIMAL.replace("mode: open", "mode: open, roles: {admin: [root, rooot], operator: [no-such-thing-here]}")
    findings = check_node(write(tmp_path, text), env={})
    assert [(finding.code, finding.severity, finding.column) for finding in findings] == [
        ("config.unknown_user", "warning", 46),
        ("config.unknown_user", "warning", 65),
    ]
    assert "did you mean 'root'?" in findings[0].hint
    assert "local user or group" in findings[1].hint
    assert load_node(tmp_path / "node.yaml", env={}).security.roles.admin == ("root", "rooot")


@pytest.mark.parametrize("name", ["n1", "a", "_", "N-1.b_2", "1a", "1-1", "x" * 63])
def test_valid_names_are_accepted(name: str) -> None:
    assert name_problem(name) is None


@pytest.mark.parametrize("name", ["", "1", "007", "-a", ".", "..", ".a", "a b", "a/b", "ä", "a\n", "x" * 64, "٣"])
def test_invalid_names_are_rejected(name: str) -> None:
    assert name_problem(name) is not None


@pytest.mark.parametrize("name", ["7", "front office", "-a", "x y/z", "9" * 70])
def test_suggested_name_is_valid(name: str) -> None:
    problem = name_problem(name)
    assert problem is not None
    suggested = problem[1].splitlines()[0].removeprefix("write ")
    assert name_problem(suggested) is None


def test_a_cluster_file_gets_one_finding_that_names_the_right_command(tmp_path: Path) -> None:
    (tmp_path / "c.yaml").write_text("covey: 1\nresources: {}\ncontrollers: {exec: {pol: 5s}}\n")
    (finding,) = check_node(tmp_path / "c.yaml")
    assert "covey cluster apply FILE --plan" in finding.hint and finding.fix is None
