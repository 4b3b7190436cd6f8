"""`node start` rejects the files that `config check` rejects, and starts with those that it accepts."""

import os
import re
import socket
from collections.abc import Callable
from pathlib import Path

import pytest
from covey.config.node import check_node
from covey.testing import Cluster, Node

pytestmark = pytest.mark.cluster

ClusterFactory = Callable[..., Cluster]

FILE_WITH_FIVE_ERRORS = """\
node:
  nmae: n1
  adapters: [127.5.0.1/16, 192.168.1.7/24]
  port: 70000
security:
  mode: open
liveness:
  interval: 5 moments
controllers:
  host: {enabled: nope}
"""
FINDINGS = [
    (2, 3, "config.unknown_key"),
    (3, 28, "config.not_loopback"),
    (4, 9, "config.out_of_range"),
    (8, 13, "config.bad_duration"),
    (10, 19, "config.wrong_type"),
]


def test_check_and_start_report_the_same_five_findings(nodes: ClusterFactory) -> None:
    node = nodes(1)[1]
    node.file.write_text(FILE_WITH_FIVE_ERRORS)
    checked = node.covey("-o", "json", "config", "check", str(node.file))
    assert checked.code == 10
    assert [(finding["line"], finding["column"], finding["code"]) for finding in checked.data] == FINDINGS
    assert all(finding["file"] == str(node.file) and finding["message"] for finding in checked.data)
    headers = [f"{node.file}:{line}:{column}: error[{code}]" for line, column, code in FINDINGS]
    for words in (["config", "check"], ["node", "start"]):
        refused = node.covey(*words, str(node.file))
        assert refused.code == 10
        output = refused.out + refused.err
        assert [header for header in headers if header not in output] == []
        assert len(re.findall(r"error\[", output)) >= len(headers)
        for line in FILE_WITH_FIVE_ERRORS.splitlines():
            if any(FILE_WITH_FIVE_ERRORS.splitlines()[number - 1] == line for number, _, _ in FINDINGS):
                assert line in output
    assert not node.state.exists()
    assert node.covey("-o", "json", "node", "start", str(node.file)).error["code"] == "config.invalid"


NODE = "node:\n  name: {name}\n  state_dir: {state}\n  adapters: [{first}, {second}]\n  port: {port}\n"
OPEN = "security: {{mode: open}}\nisolation: inline\n"

VALID_FILES = {
    "flow": "{{node: {{name: n1, state_dir: '{state}', adapters: ['{first}'], port: {port}}},\n"
    " security: {{mode: open}}, isolation: inline}}",
    "every-setting": NODE.replace("  port", "  identity: {{value: abc}}\n  port")
    + "security:\n  mode: open\n  key: {{file: none.key}}\n  roles: {{admin: [root, nobody-here], operator: [adm]}}\n"
    + "isolation: process\nliveness: {{interval: 500ms}}\n"
    + "controllers:\n  host: {{poll: 1m, discover: 1h}}\n"
    + "  filesystem: {{enabled: false}}\n  exec: {{enabled: false}}\n",
    "from-elsewhere": "# a file\n---\n"
    + NODE.replace("{port}", "${{env:CV_PORT}}").replace("{name}", "${{env:CV_NO_NAME:-nn}}")
    + "  identity: {{file: /proc/sys/kernel/random/boot_id}}\n"
    + OPEN
    + "...\n",
    "odd": NODE.replace("{state}", "./a b/../ünï/x")
    .replace("{name}", "no")
    .replace("{second}", "127.9.9.9/8, 127.255.255.254/32")
    + "  identity: {{command: [echo, some id]}}\n"
    + OPEN,
}


@pytest.mark.parametrize("name", VALID_FILES)
def test_file_that_passes_the_check_starts(nodes: ClusterFactory, name: str) -> None:
    node = nodes(1)[1]
    first, second = node.adapters
    text = VALID_FILES[name].format(name=node.name, state=node.state, first=first, second=second, port=node.port)
    node.file.write_text(text)
    node.environment["CV_PORT"] = str(node.port)
    node.state = configured_state_directory(node)
    assert_starts(node)


def test_longest_accepted_state_directory_starts(nodes: ClusterFactory) -> None:
    """The check must account for the longest socket path in the state directory."""
    node = nodes(1)[1]
    text = node.file.read_text()

    def passes(length: int) -> bool:
        node.state = Path(str(node.state.with_name("n")).ljust(length, "n"))
        node.file.write_text(text.replace(f"./{node.name}", str(node.state)))
        return not check_node(node.file)

    longest = max(length for length in range(60, 108) if passes(length))
    assert 90 < longest < 107
    assert passes(longest)
    node.environment["COVEY_STATE"] = str(node.state)
    assert_starts(node)


@pytest.mark.skipif(not socket.has_ipv6 or not Path("/proc/net/if_inet6").exists(), reason="this machine has no IPv6")
def test_an_adapter_may_be_ipv6(nodes: ClusterFactory) -> None:
    node = nodes(1)[1]
    node.file.write_text(node.file.read_text().replace(node.adapters[1], '"::1/128"'))
    assert_starts(node)


def configured_state_directory(node: Node) -> Path:
    """Return the state directory that `covey config show` reports."""
    result = node.covey("-o", "json", "config", "show", str(node.file))
    assert result.code == 0, result
    return Path(result.data["node"]["state_dir"])


def assert_starts(node: Node) -> None:
    checked = node.covey("config", "check", str(node.file))
    assert checked.code == 0, checked.out
    node.start()
    node.wait_up()
    assert node.call("dcm", "cluster_define", name="lab")["node"]["number"] == 1
    node.wait_online()
    assert os.access(node.state / "run" / "bus.sock", os.F_OK)
    assert node.stop() == 0
