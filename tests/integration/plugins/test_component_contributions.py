"""A third party's component declares its features, findings and public settings, as covey's own do."""

import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest
from covey.cli.diagnostics import explain
from covey.components.daemon.process.test_harness import HostedCluster
from covey.components.dcm.plugins.loading import built_in_components, read_declaration
from covey.components.interfaces.cluster_file import Contributions
from covey.components.management.diagnostics.support.redactor import Redactor
from covey.components.management.diagnostics.support.settings import cluster_file_paths, redact_settings
from covey.config.secrets.known_secrets import REDACTED
from covey.errors import InvalidFile
from covey.plugins.discovery import find_plugins
from covey.testing import clock, cluster
from support.nodes.fake_components import put_component, source

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = pytest.mark.usefixtures("instant_threads")

Start = Callable[..., HostedCluster]

PLUGIN = """\
import asyncio
import covey
from pydantic import BaseModel

class Greeting(BaseModel, extra="forbid"):
    text: str
    language: str

class Greetings(covey.Section):
    name, entry, prefix = "greetings", Greeting, "/greetings/"

    def __init__(self, bus):
        self.bus = bus

    async def check(self, draft):
        try:
            await covey.require_feature(self.bus, "greeter.language", "`language`")
        except covey.Refused as error:
            draft.error((), error.message)

@covey.hookimpl
def covey_component():
    return covey.Component(
        "greeter",
        "Greets.",
        "covey_greeter:main",
        {"section.greetings": ("registry.writes",), "doctor.greeter": ("registry.writes",)},
        features=("greeter.language",),
        findings={"doctor.greeter_mute": "Nobody is greeted.", "doctor.crash": "Not covey's text."},
        in_use=("/greetings/",),
        public_settings=("greetings.*.language",),
    )

@covey.verb()
def findings():
    return [covey.Finding("doctor.greeter_mute", "warning", None, "nobody is greeted")]

async def main(context):
    async with context.bus.serve("greeter", {"findings": findings}), Greetings(context.bus).serve(context):
        await context.ready("doctor.greeter")
        await asyncio.Event().wait()
"""
FILE = "covey: 1\ngreetings: {hi: {text: a private word, language: en}}"


@pytest.fixture(autouse=True)
def _greeter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.syspath_prepend(tmp_path)
    put_component(tmp_path, "greeter", PLUGIN)
    yield
    for name in ("covey_greeter", "covey_greedy"):
        sys.modules.pop(name, None)


@pytest.mark.slow
def test_a_feature_is_available_only_while_every_node_declares_it(cluster: Start) -> None:
    first, second = cluster(2)
    assert {"greeter.language", "resources.references"} <= set(second.call("dcm", "features"))
    assert first.call("dcm", "cluster_apply", text=FILE, plan=True)["changed"]

    path = Path(sys.modules.pop("covey_greeter").__file__)
    path.write_text(PLUGIN.replace('features=("greeter.language",)', "features=()"))
    second.call("dcm", "plugin_restart", name="greeter")
    second.clock.advance(1)
    with pytest.raises(InvalidFile, match="runs an older release"):
        first.call("dcm", "cluster_apply", text=FILE)

    second.call("dcm", "node_offline", wait=True, timeout=60)
    with pytest.raises(InvalidFile, match="runs an older release"):
        first.call("dcm", "cluster_apply", text=FILE)


@pytest.mark.slow
def test_only_the_public_settings_are_shown(cluster: Start) -> None:
    node = cluster()[1]
    node.call("dcm", "cluster_apply", text=FILE)
    shown = cluster_file_paths(msgspec.convert(node.call("dcm", "contributions"), list[Contributions]))
    settings = redact_settings(node.call("dcm", "cluster_dump"), shown, Redactor())
    assert settings["greetings"] == {"hi": {"text": REDACTED, "language": "en"}}


@pytest.mark.slow
def test_a_finding_is_reported_and_explained_although_another_plugin_is_broken(cluster: Start, tmp_path: Path) -> None:
    assert "doctor.greeter_mute" in [finding["code"] for finding in cluster()[1].call("dcm", "doctor")]
    put_component(tmp_path, "broken", "raise SystemExit(1)")
    entries = explain.entries(explain.installed_findings())
    assert entries["doctor.greeter_mute"]["meaning"] == "Nobody is greeted."
    assert entries["doctor.crash"] == explain.entries({})["doctor.crash"]
    assert {"doctor.backup_overdue", "doctor.failover_down"} <= entries.keys()


@pytest.mark.parametrize(
    ("declare", "problem"),
    [
        ("features=('backups',)", "must be 'greedy' or start with 'greedy.'"),
        ("features='greedy'", "Expected `array`"),
        ("findings={'bus.timeout': 'Text.'}", "needs a code of the form doctor.NAME"),
        ("findings={'doctor.greedy': ''}", "and a text"),
        ("in_use=('greedy',)", "must list registry prefixes"),
        ("public_settings=('responses',)", "a section that the component offers"),
        ("public_settings=('*',)", "a section that the component offers"),
    ],
)
def test_an_invalid_declaration_is_refused(tmp_path: Path, declare: str, problem: str) -> None:
    put_component(tmp_path, "greedy", source("greedy", declare=declare))
    assert problem in read_declaration("greedy").problem


def test_each_finding_of_a_shipped_plugin_is_declared() -> None:
    modules = {plugin.name: plugin.value for plugin in find_plugins() if plugin.group == "covey.components"}
    for component in built_in_components():
        if component.findings:
            package = Path(sys.modules[modules[component.name]].__file__).parent
            text = "".join(path.read_text() for path in package.rglob("*.py") if path.name != "__init__.py")
            assert set(re.findall(r'"(doctor\.\w+_\w+)"', text)) == component.findings.keys()


@pytest.mark.slow
def test_a_plugin_keeps_its_section_named_fencing_and_failover_runs(cluster: Start, tmp_path: Path) -> None:
    (tmp_path / "covey_greeter" / "__init__.py").write_text(PLUGIN.replace("greetings", "fencing"))
    node = cluster()[1]
    text = FILE.replace("greetings", "fencing") + "\nfailover: {}"
    assert node.call("dcm", "cluster_apply", text=text)["changed"]
    assert node.call("failover", "ls") == []
    assert "hi" in node.call("dcm", "cluster_dump")["fencing"]
    assert "greeter has the section 'fencing'" in str(node.call("dcm", "doctor"))
