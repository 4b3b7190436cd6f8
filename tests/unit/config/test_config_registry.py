"""The node file's `registry:` section."""

from pathlib import Path

import pytest
from covey.components.registry.etcd.options import Options, PasswordFile, Tls, parse_options
from covey.config import registry
from covey.config.node import check_node, load_node

HEAD = "node: {name: n1, state_dir: ./n1, adapters: [127.1.0.1/16]}\nsecurity: {mode: open}\n"
ETCD = 'engine: etcd, endpoints: ["https://a:2379"]'


def write_node_file(directory: Path, section: str) -> Path:
    (directory / "n.yaml").write_text(f"{HEAD}registry: {{{section}}}\n")
    return directory / "n.yaml"


def test_the_engine_receives_absolute_paths(folder: Path) -> None:
    section = 'engine: etcd, endpoints: ["https://[::1]:1/"], tls: {ca: ca.pem}, user: u, password: {file: pw}'
    options = parse_options(load_node(write_node_file(folder, section)).registry.model_dump(mode="json"))
    assert options == Options(
        ("https://[::1]:1",), "/covey", Tls(f"{folder}/ca.pem"), "u", PasswordFile(f"{folder}/pw")
    )


@pytest.mark.parametrize("section", ["", 'engine: embedded, endpoints: ["http://a:1"]'])
def test_the_default_is_embedded(folder: Path, section: str) -> None:
    assert parse_options(load_node(write_node_file(folder, section)).registry.model_dump(mode="json")) is None


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ("engine: etcd", "no 'endpoints'"),
        ('endpoints: ["http://a:1"]', "no 'engine'"),
        ('engine: etcd, endpoints: ["a:2379"]', "not an etcd client URL"),
        ('engine: etcd, endpoints: ["http://a:99999"]', "not an etcd client URL"),
        ('engine: etcd, endpoints: ["http://u:p@a:1"]', "cannot contain credentials"),
        ('engine: etcd, endpoints: ["http://a:1"], tls: {ca: n.yaml}', "bypass TLS"),
        (f"{ETCD}, prefix: covey", "not a key prefix"),
        (f"{ETCD}, user: u", "both 'user' and 'password'"),
        (f"{ETCD}, user: u, password: inline", "separate file"),
        (f"{ETCD}, tls: {{cert: n.yaml}}", "both 'cert' and 'key'"),
        (f"{ETCD}, tls: {{ca: absent.pem}}", "absent.pem cannot be read"),
        (f"{ETCD}, user: u, password: {{file: absent}}", "absent cannot be read"),
    ],
)
def test_invalid_section_is_reported(folder: Path, section: str, message: str) -> None:
    (finding,) = check_node(write_node_file(folder, section), check_key=lambda _: None)
    assert message in finding.message


def test_a_missing_extra_is_named(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "find_spec", lambda name: None)
    (finding,) = check_node(write_node_file(folder, ETCD))
    assert "aetcd" in finding.hint and "covey[" not in finding.hint
