"""The Resource Manager's findings for `covey doctor`."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from covey.bus.text.node_names import NodeNames
from covey.components.interfaces.conditions import FailingResponse
from covey.components.interfaces.health import Finding
from covey.components.interfaces.resources import ClassSummary
from covey.components.management.alerts.definitions import BUILT_IN_CONDITIONS, Record
from covey.components.resources.model.health_classes import HEALTH_CLASSES
from covey.components.resources.rpc.orphans import Orphan
from covey.config.hints.suggestions import format_some
from covey.controllers.packages.manifest import APP_CLASS
from covey.controllers.schema.catalog import YIELDING_CLASSES
from covey.controllers.schema.key_notation import key_text
from covey.plugins.discovery import YIELDING, find_plugins

from .condition_status import ConditionReport

MAX_NAMED_RESOURCES = 3

_KINDS = {"covey.components": "component", "covey.controllers": "controller"}


def condition_findings(report: ConditionReport, names: NodeNames) -> Iterator[Finding]:
    """Report why a condition cannot be evaluated, its failing responses and gone alerts, and failing resources."""
    name, built_in = report.name, report.definition.get("built_in")
    for problem in report.problems:
        # Other checks report offline nodes.
        if problem.kind not in ("unknown", "offline") and not built_in:
            where = f" on {names.format(problem.nodes)}" if problem.nodes else ""
            message = f"the condition {name} is not evaluable{where}: {problem.reason}"
            yield _warning("doctor.condition", problem.nodes, message, problem.hint)
    yield from _delivery_findings(report, names)
    records = [record for record in report.records if (record.cls, record.node) not in report.orphaned]
    if gone := [record for record in records if report.state(record) == "gone"]:
        message = f"the condition {name} had fired for resources that are now gone: {_format_resources(gone, names)}"
        hint = f"restore them, or acknowledge this with `covey condition clear {name}`"
        if gone[0].cls in ("FileSystem", "Adapter"):
            hint += "; to skip those of containers, copy the `select` from `covey condition examples`"
        yield _warning("doctor.gone", [record.node for record in gone], message, hint)
    fired = [record for record in records if report.state(record) == "fired"]
    if name == "app-crashing" and (apps := [record for record in fired if record.cls == APP_CLASS]):
        message = f"apps keep crashing: {_format_resources(apps, names)}"
        yield _warning("doctor.app_crashing", [record.node for record in apps], message, "see `covey resource ls App`")
    if name == "resource-unreadable" and fired:
        message = f"resources cannot be read: {_format_resources(fired, names)}"
        yield _warning(
            "doctor.unreadable", [record.node for record in fired], message, f"`covey condition show {name}`"
        )


def webhook_findings(problems: Sequence[tuple[Sequence[int], str]]) -> Iterator[Finding]:
    """Report the webhooks whose files some nodes cannot use, before an alert needs them."""
    for nodes, message in problems:
        yield _warning("doctor.delivery", nodes, message, "every node needs the file, readable by the daemon's user")


def hidden_class_findings(available: Collection[str]) -> Iterator[Finding]:
    """Report the built-in conditions that are off, because their class is not among the available health classes."""
    for name, condition in BUILT_IN_CONDITIONS.items():
        if condition.cls in HEALTH_CLASSES and condition.cls not in available:
            message = f"the built-in condition {name} is off, because a plugin has a class named {condition.cls}"
            yield _warning("doctor.condition", [], message, "rename the plugin's class, and purge its old resources")


def taken_name_findings(classes: Iterable[ClassSummary], names: NodeNames) -> list[Finding]:
    """Report the plugins that have the name of one of `YIELDING_CLASSES`, or of a plugin in `YIELDING`. Blocks."""
    reasons = [
        (
            row.cls,
            row.nodes,
            f"on {names.format(row.nodes)}",
            f"the controller {row.controller} has a class of that name",
        )
        for row in classes
        if row.cls in YIELDING_CLASSES and row.controller != row.cls.lower()
    ]
    reasons += [
        (cls, [], "on this node", f"{plugin.package} has a {_KINDS[plugin.group]} named {plugin.name}")
        for plugin in find_plugins()
        if (cls := YIELDING.get((plugin.group, plugin.name))) and not plugin.is_built_in
    ]
    hint = "the plugin keeps the name; rename it to use covey's own"
    return [
        _warning("doctor.name_taken", nodes, f"the built-in {cls} is off {where}, because {why}", f"{hint} {cls}")
        for cls, nodes, where, why in reasons
    ]


def orphan_findings(counts: Mapping[Orphan, int], names: NodeNames) -> Iterator[Finding]:
    """Report each orphaned class once. `counts` has the numbers of resources that are not gone."""
    groups: dict[tuple[str, str, str], list[Orphan]] = {}
    for orphan, count in counts.items():
        if count:
            groups.setdefault((orphan.cls, orphan.reason, orphan.hint), []).append(orphan)
    for (cls, reason, hint), orphans in groups.items():
        nodes, total = [member.node for member in orphans], sum(counts[member] for member in orphans)
        message = f"orphaned {cls} resources on {names.format(nodes)} ({total} in all): {reason}"
        yield _warning("doctor.orphaned", nodes, message, f"reinstall the plugin, or {hint}")


def class_findings(differences: Sequence[str]) -> Iterator[Finding]:
    """Report the classes that differ between nodes."""
    for message in differences:
        yield _warning("doctor.class_versions", [], message, "install the same plugin version on all nodes")


def _delivery_findings(report: ConditionReport, names: NodeNames) -> Iterator[Finding]:
    """Report each failing response once, with the reason of the node where it has failed for longest."""
    groups: dict[str, list[FailingResponse]] = {}
    for entry in report.failing():
        groups.setdefault(entry.response, []).append(entry)
    for response, entries in groups.items():
        nodes, first = [entry.node for entry in entries], min(entries, key=lambda entry: entry.since)
        message = f"the response {response} to {report.name} has been failing on {names.format(nodes)}"
        hint = f"fix it, and check with `covey response test {response} --node {names[first.node]}`"
        yield _warning("doctor.delivery", nodes, f"{message} since {first.since}: {first.reason}", hint)


def _format_resources(records: Sequence[Record], names: NodeNames) -> str:
    listed = [f"{record.cls} {key_text(record.key)} on node {names[record.node]}" for record in records]
    return format_some(listed, MAX_NAMED_RESOURCES)


def _warning(code: str, nodes: Sequence[int], message: str, hint: str) -> Finding:
    node = nodes[0] if len(set(nodes)) == 1 else None
    return Finding(code, "warning", node, message, hint)
