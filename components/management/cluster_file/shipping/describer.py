"""Has a node try a version of a plugin, and turns the result into its description or into errors."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from covey.components.dcm.node.state import LocalNode
from covey.components.management.cluster_file.controller_settings import digest_of
from covey.components.management.declared.store.descriptions import PluginDescription
from covey.components.sections.plan import ClusterFile
from covey.config.loading.findings import Finding, Problem
from covey.controllers.packages.manifest import Manifest
from covey.controllers.runtime.trial import SECTION as CONTROLLERS
from covey.controllers.runtime.trial import Trial

from .declared_plugins import DeclaredPlugin
from .hosts import list_host_obstacles
from .trials import Host, TrialOrder, call_package_trials

TRIAL_TIMEOUT_SECONDS = 120.0
"""How long a node may take to fetch and unpack a package. The import has a shorter limit of its own."""


class Settings(NamedTuple):
    """A plugin's entry of the section `controllers` after an apply. `is_listed` means that the file has one."""

    entry: dict[str, Any]
    is_listed: bool


@dataclass
class Outcome:
    """The `description` of a plugin, or None if there are errors. `findings` are those that have a position already."""

    description: PluginDescription | None = None
    knows_classes: bool = True
    problems: list[Problem] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


async def try_plugin(
    local_node: LocalNode,
    file: ClusterFile,
    plugin: DeclaredPlugin,
    manifest: Manifest,
    settings: Settings,
    hosts: Mapping[str, Host],
) -> Outcome:
    """Have one of the plugin's nodes try it. If none of them is online, any node that it fits will import it."""
    subject = f"{manifest.name} {manifest.version}"
    able = [node for node, host in hosts.items() if not any(list_host_obstacles(plugin.name, manifest, host))]
    if not able:
        message = f"no online node can import {subject}, so its classes and options cannot be checked"
        return Outcome(problems=[plugin.problem(message, "bring one of its nodes online")])
    node = next((each for each in able if each in plugin.nodes), able[0])
    stored = json.dumps({CONTROLLERS: {plugin.name: settings.entry}}, ensure_ascii=False) if settings.entry else ""
    order = TrialOrder(
        manifest=manifest,
        name=plugin.name,
        planner=local_node.require_replica().node.number,
        is_selected=node in plugin.nodes,
        settings=settings.entry,
        text=file.text if settings.is_listed else stored,
        file=file.name,
    )
    number = next(number for number, each in local_node.nodes.items() if each.name == node)
    peer = call_package_trials(local_node.bus, node=number, timeout=TRIAL_TIMEOUT_SECONDS)
    result = await peer.package_try(order=order)
    if result.refusal:
        return Outcome(problems=[plugin.problem(f"{subject} cannot be shipped: {result.refusal}", result.hint)])

    trial = result.controller or Trial()
    outcome = _report_trial(plugin, trial, settings, f"{subject} on {node}")
    if not result.knows_classes:
        outcome.knows_classes = False
        outcome.warnings.append(f"the classes of {subject} were not checked, since no online node would run it")
    if not (outcome.problems or outcome.findings):
        is_complete = order.is_selected and result.knows_classes
        outcome.description = PluginDescription(
            package=manifest.name,
            version=manifest.version,
            has_controller=result.controller is not None,
            classes=trial.classes,
            sections=result.sections,
            settings_digest=digest_of(settings.entry) if is_complete else "",
        )
    return outcome


def _report_trial(plugin: DeclaredPlugin, trial: Trial, settings: Settings, subject: str) -> Outcome:
    """Place what a controller has objected to. Options that the file omits have no position in it."""
    outcome = Outcome()
    if settings.is_listed:
        outcome.findings += trial.findings
    else:
        for finding in trial.findings:
            message = f"the options in {CONTROLLERS}/{plugin.name} do not fit {subject}: {finding.message}"
            hint = "\n".join(filter(None, (finding.hint, "change them in the same file")))
            outcome.problems.append(plugin.problem(message, hint))
    for problem in trial.problems:
        if problem.severity != "error":
            outcome.warnings.append("; ".join(filter(None, (f"{subject}: {problem.message}", problem.hint))))
            continue
        error = plugin.problem(f"{subject} would not start: {problem.message}", problem.hint)
        if settings.is_listed and problem.path:
            error = error._replace(path=(CONTROLLERS, plugin.name, "options", *problem.path))
        outcome.problems.append(error)
    return outcome
