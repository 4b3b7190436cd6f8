"""`cluster_apply` and `cluster_dump` on in-process nodes, including a section that a plugin contributes."""

import asyncio
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from covey.bus.messages import Hello, Role
from covey.bus.rpc.services import service
from covey.bus.server.grants import Grants
from covey.bus.server.routing.names import check_names
from covey.cli.cluster.settings_file import as_yaml
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.components.management.cluster_file.apply import ClusterFileHandlers
from covey.config.loading.finding_codes import FINDINGS
from covey.errors import Busy, Denied, InvalidFile, Refused
from covey.testing import clock, cluster
from support.nodes.fake_components import put_component

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = pytest.mark.slow

FILE = """\
covey: 1
networks:
  fast: {priorities: {registry: 3, groups: 2}}
  slow:
  default: {priorities: {bulk: 1}}
subnets:
  front: {prefix: 10.1.0.0/16, network: fast, hops: {back: 3, 192.168.0.0/24: 4}}
  back: {prefix: "fd00:0::/64", network: slow}
  127.0.0.0/8: {network: fast}
conditions:
  stuck: {class: '*', event: unreadable(), for: 90s, responses: [mail]}
  flaky: {class: '*', event: 'false', samples: 7 of 10, severity: info, summary: "\\e[2J\\u202e é: ${env:X} #"}
responses:
  mail: {command: [notify, 010, 08, 1e3, 0o7, 1.10, yes, '', '~', "a\\nb"], deadline: 1.2345678s, hours: 08:00-18:00}
  note: {log: warning, on: both}
"""

PLUGIN = """\
import asyncio
import covey
from pydantic import BaseModel

MEDDLE = []

class Greeting(BaseModel, extra="forbid"):
    text: str
    every: covey.Duration = 60.0

class Greetings(covey.Section):
    name, entry, prefix = "greetings", Greeting, "/greetings/"

    async def check(self, draft: covey.SectionDraft):
        if MEDDLE:
            await MEDDLE.pop()()
        for name, entry in draft.entries.items():
            if not entry.text:
                draft.error((name, "text"), "a greeting cannot be empty")
        draft.put("/app/greetings", sorted(draft.after))

@covey.hookimpl
def covey_component():
    return covey.Component("greeter", "Greets.", "covey_greeter:main", {"section.greetings": ("registry.writes",)})

async def main(context):
    async with Greetings().serve(context):
        await asyncio.Event().wait()
"""
GREETING = "greetings:\n  hi: {text: hello, every: 2m}\n"


@pytest.fixture
def node(
    cluster: Callable[..., HostedCluster], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[HostedNode]:
    monkeypatch.syspath_prepend(tmp_path)
    put_component(tmp_path, "greeter", PLUGIN)
    yield cluster()[1]
    sys.modules.pop("covey_greeter", None)


def apply(node: HostedNode, text: str, **options: Any) -> dict[str, Any]:
    return node.call("dcm", "cluster_apply", text=text, file="c.yaml", **options)


def actions(result: dict[str, Any]) -> list[str]:
    return [f"{change['action']} {change['section']}/{change['name']}" for change in result["changes"]]


def revision(node: HostedNode) -> int:
    return node.call("registry", "ls", prefix="/app/")["revision"]


def errors(node: HostedNode, text: str, **options: Any) -> list[tuple[int, int, str]]:
    before = revision(node)
    with pytest.raises(InvalidFile) as caught:
        apply(node, text, **options)
    assert revision(node) == before
    findings = caught.value.details["findings"]
    assert all(finding["file"] == "c.yaml" and finding["code"] in FINDINGS for finding in findings), findings
    return [(finding["line"], finding["column"], finding["code"]) for finding in findings]


def test_a_file_is_applied_in_one_revision_and_a_second_apply_changes_nothing(node: HostedNode) -> None:
    before = revision(node)
    planned = apply(node, FILE + GREETING, plan=True)
    assert planned["changed"] and len(planned["changes"]) == 11 and revision(node) == before
    result = apply(node, FILE + GREETING)
    assert result["changes"] == planned["changes"] and result["revision"] == before + 1
    assert {item["name"]: item["subnets"] for item in node.call("dcm", "network_ls")} == {
        "default": [],
        "fast": ["127.0.0.0/8", "front"],
        "slow": ["back"],
    }
    assert node.call("resources", "condition_show", name="stuck")["for"] == 90
    assert node.call("registry", "get", key="/app/greetings")["value"] == ["hi"]
    again = apply(node, FILE + GREETING)
    assert (again["changed"], again["changes"], again["revision"], revision(node)) == (False, [], None, before + 1)


def test_a_dump_applies_unchanged_here_and_rebuilds_an_emptied_cluster(node: HostedNode) -> None:
    empty = as_yaml(node.call("dcm", "cluster_dump"))
    assert not apply(node, empty)["changed"]
    apply(node, FILE + GREETING)
    dumped = node.call("dcm", "cluster_dump")
    text = as_yaml(dumped)
    assert yaml.safe_load(text) == dumped and text.replace("\n", "").isprintable()
    assert dumped["responses"]["mail"]["command"][1:7] == ["010", "08", "1e3", "0o7", "1.10", "yes"]
    assert dumped["greetings"] == {"hi": {"text": "hello", "every": "2m"}}
    assert not apply(node, text, prune=True)["changed"]
    assert "move from the network fast" in apply(node, empty, prune=True)["warnings"][0]
    assert as_yaml(node.call("dcm", "cluster_dump")) == empty
    apply(node, text)
    assert node.call("dcm", "cluster_dump") == dumped


def test_what_commands_defined_is_dumped_faithfully(node: HostedNode) -> None:
    implicit = node.call("dcm", "subnet_ls")[0]["name"]
    node.call("dcm", "network_priority", name="default", priorities={"bulk": None})
    node.call("dcm", "subnet_define", name="gone", prefix="10.9.0.0/16")
    node.call("dcm", "subnet_modify", subnet=implicit, prefix="127.0.0.0/8", hops={"gone": 5})
    node.call("dcm", "subnet_undefine", subnet="gone")
    node.call("resources", "condition_define", text="covey: 1\n" + FILE[FILE.index("conditions:") :])
    assert not apply(node, as_yaml(node.call("dcm", "cluster_dump")), prune=True)["changed"]


def test_all_errors_are_reported_at_once_and_nothing_is_written(node: HostedNode) -> None:
    text = """\
covey: 1
netwroks: {}
networks:
  good: {}
  fast: {priorities: {regstry: 3, groups: -1}}
  bad name: {}
subnets:
  a: {prefix: 10.1.0.1/16, network: fsat}
  b: {prefix: 10.2.0.0/16, network: fast, hops: {nowhere: 2, b: 2, a: 2}}
  c: {prefix: 10.2.3.0/24}
  d: {network: good}
conditions:
  one: {class: Nothing, event: 'x >', responses: [nobody, two], severity: high}
responses:
  two: {log: info, event: app.x}
  two: {log: info}
greetings:
  hi: {text: ''}
  ho: {text: x, every: 5}
"""
    assert errors(node, text) == [
        (2, 1, "cluster.unknown_key"),
        (5, 23, "cluster.unknown_service"),
        (5, 43, "cluster.out_of_range"),
        (6, 3, "cluster.bad_name"),
        (8, 15, "cluster.bad_value"),
        (8, 37, "cluster.unknown_network"),
        (9, 50, "cluster.unknown_subnet"),
        (9, 62, "cluster.bad_value"),
        (10, 15, "cluster.overlap"),
        (11, 3, "cluster.missing"),
        (13, 16, "condition.unknown_class"),
        (13, 36, "condition.bad_expression"),
        (13, 51, "condition.unknown_response"),
        (13, 75, "condition.bad_value"),
        (15, 3, "condition.not_one_way"),
        (16, 3, "cluster.duplicate_key"),
        (18, 14, "cluster.refused"),
        (19, 24, "cluster.needs_unit"),
    ]
    assert errors(node, FILE + GREETING, sections=["greetings"])[0] == (2, 1, "cluster.unknown_key")
    for odd in (
        "",
        "[1]",
        "covey: 2",
        "covey: 1\nnetworks: [a]",
        "covey: 1\nsubnets: {a: 5}",
        "covey: 1\nx: [",
        "#" * 2**21,
    ):
        assert errors(node, odd)


def test_the_resulting_state_is_validated_not_the_steps(node: HostedNode) -> None:
    apply(node, FILE)
    ids = {item["prefix"]: item["id"] for item in node.call("dcm", "subnet_ls")}
    swapped = "covey: 1\nsubnets:\n  front: {prefix: 'fd00::/64'}\n  back: {prefix: 10.1.0.0/16}\n"
    assert actions(apply(node, swapped)) == ["update subnets/back", "update subnets/front"]
    apply(node, "covey: 1\nsubnets:\n  local: {prefix: 127.0.0.0/8, network: fast}\n")
    assert {item["name"]: item["id"] for item in node.call("dcm", "subnet_ls")}["local"] == ids["127.0.0.0/8"]
    for text, expected in {
        "networks:\n  fast: {priorities: {liveness: 0}}": (3, 33, "cluster.unreachable"),
        "subnets:\n  wide: {prefix: 10.0.0.0/8}": (3, 18, "cluster.overlap"),
        "subnets:\n  local: {prefix: 172.16.0.0/12}": (3, 19, "cluster.in_use"),
    }.items():
        assert errors(node, f"covey: 1\n{text}\n") == [expected]


def test_omitted_objects_stay_unless_their_section_is_pruned(node: HostedNode) -> None:
    apply(node, FILE + GREETING)
    part = "covey: 1\nresponses:\n  mail: {log: info}\n"
    result = apply(node, part)
    assert actions(result) == ["update responses/mail"] and result["kept"] == {"responses": ["note"]}
    assert actions(apply(node, part, prune=True)) == ["delete responses/note"]
    assert errors(node, "covey: 1\nnetworks: {}\nresponses: {}\n", prune=True) == [
        (2, 1, "cluster.in_use"),
        (3, 1, "cluster.in_use"),
    ]


def test_a_concurrent_change_is_validated_not_overwritten(node: HostedNode) -> None:
    """The plugin's section is planned last, so its check runs between the other sections' reads and the commit."""
    write_concurrently = sys.modules["covey_greeter"].MEDDLE

    def meanwhile(*call: str, **arguments: Any) -> None:
        async def on_own_loop() -> None:
            await node.bus.call(*call, **arguments)

        loop = node.run(_loop())
        write_concurrently.append(lambda: asyncio.wrap_future(asyncio.run_coroutine_threadsafe(on_own_loop(), loop)))

    meanwhile("dcm", "subnet_define", name="first", prefix="10.0.0.0/8")
    with pytest.raises(InvalidFile, match="overlaps the subnet first"):
        apply(node, FILE + GREETING)
    apply(node, "covey: 1\nresponses: {note: {log: info}}\n")
    user = "covey: 1\nconditions: {c: {class: '*', event: 'false', responses: [note]}}\n"
    meanwhile("resources", "condition_define", text=user)
    with pytest.raises(InvalidFile, match="'note' is used by c"):
        apply(node, "covey: 1\nresponses: {}\n" + GREETING, prune=True)
    meanwhile("dcm", "network_define", name="other")
    assert apply(node, "covey: 1\nnetworks: {mine: {}}\n" + GREETING)["kept"] == {"networks": ["other"]}
    for number in range(8):
        meanwhile("dcm", "network_define", name=f"n{number}")
    with pytest.raises(Busy):
        apply(node, "covey: 1\nnetworks: {late: {}}\n" + GREETING)
    assert "late" not in node.call("dcm", "cluster_dump")["networks"]


async def _loop() -> asyncio.AbstractEventLoop:
    return asyncio.get_running_loop()


def test_an_operator_changes_only_what_the_commands_would_allow(
    node: HostedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply(node, FILE)
    commit = ClusterFileHandlers._commit

    def as_operator(self: Any, request: service.Request, *more: Any) -> Any:
        return commit(self, service.Request(request.service, request.node, Role.OPERATOR), *more)

    monkeypatch.setattr(ClusterFileHandlers, "_commit", as_operator)
    allowed = FILE.replace("for: 90s", "for: 91s")
    for text in (allowed.replace("registry: 3", "registry: 4"), allowed.replace("notify", "sh"), allowed + GREETING):
        before = revision(node)
        with pytest.raises(Denied, match="admin"):
            apply(node, text)
        assert revision(node) == before
    assert actions(apply(node, allowed)) == ["update conditions/stuck"]


@pytest.mark.smoke
def test_the_section_of_a_blocked_plugin_is_refused(node: HostedNode) -> None:
    node.call("dcm", "plugin_block", name="greeter", reason="test")
    with pytest.raises((InvalidFile, Refused), match="greetings"):
        apply(node, FILE + GREETING)
    assert apply(node, FILE)["changed"]


def test_only_a_component_can_serve_a_section() -> None:
    hello = Hello(services=("dcm.section.greetings",))
    check_names((), (), None, hello, Role.COMPONENT, Grants(bool), 0)
    with pytest.raises(Denied, match="reserved"):
        check_names((), (), None, hello, Role.ADMIN, Grants(bool), 0)


@pytest.mark.parametrize("name", ["controllers", "resources"])
def test_a_plugin_whose_section_has_a_built_in_name_runs_and_is_reported(
    name: str, cluster: Callable[..., HostedCluster], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    source = PLUGIN.replace('"greetings"', f'"{name}"').replace("section.greetings", f"section.{name}")
    put_component(tmp_path, "greeter", source)
    try:
        node = cluster()[1]
    finally:
        sys.modules.pop("covey_greeter", None)
    report = f"the section '{name}' of the component greeter is ignored"
    assert node.call("dcm", "plugin_why", name="greeter")["state"] == "running"
    assert any(report in finding["message"] for finding in node.call("dcm", "doctor", timeout=60))
    assert report in apply(node, "covey: 1\n")["warnings"][0]
    with pytest.raises(InvalidFile) as caught:
        apply(node, "covey: 1\n" + GREETING.replace("greetings", name))
    assert report in caught.value.hint
