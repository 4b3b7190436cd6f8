"""The Resource Manager's findings for `covey doctor`: `{code, severity, node, message, hint}`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from ....controllers.schema.key_notation import key_text
from ..model.class_table import node_list
from ..model.condition_definitions import BUILT_IN, Record
from .condition_status import Standing
from .orphans import Orphan

NAMED = 3
"""How many resources a finding names."""


def condition_findings(standing: Standing) -> Iterator[dict[str, Any]]:
    """Report why a condition cannot be evaluated, its gone alerts, and what a built-in condition has found."""
    name, built_in = standing.name, standing.definition.get("built_in")
    for problem in standing.problems:
        # Other checks report offline nodes and mixed releases.
        if problem.kind not in ("unknown", "offline") and not built_in:
            where = f" on {node_list(problem.nodes)}" if problem.nodes else ""
            message = f"the condition {name} is not evaluable{where}: {problem.reason}"
            yield _warning("doctor.condition", problem.nodes, message, problem.hint)
    records = [one for one in standing.records if (one.cls, one.node) not in standing.orphaned]
    if gone := [one for one in records if standing.state(one) == "gone"]:
        message = f"the condition {name} had fired for resources that are now gone: {_named(gone)}"
        hint = f"restore them, or acknowledge this with `covey condition clear {name}`"
        yield _warning("doctor.gone", [one.node for one in gone], message, hint)
    if name in BUILT_IN and (fired := [one for one in records if standing.state(one) == "fired"]):
        message = f"resources cannot be read: {_named(fired)}"
        yield _warning("doctor.unreadable", [one.node for one in fired], message, f"`covey condition show {name}`")


def orphan_findings(counts: Mapping[Orphan, int]) -> Iterator[dict[str, Any]]:
    """Report each orphaned class once. `counts` has the numbers of resources that are not gone."""
    groups: dict[tuple[str, str, str], list[Orphan]] = {}
    for orphan, count in counts.items():
        if count:
            groups.setdefault((orphan.cls, orphan.reason, orphan.hint), []).append(orphan)
    for (cls, reason, hint), orphans in groups.items():
        nodes, total = [one.node for one in orphans], sum(counts[one] for one in orphans)
        message = f"orphaned {cls} resources on {node_list(nodes)} ({total} in all): {reason}"
        yield _warning("doctor.orphaned", nodes, message, f"reinstall the plugin, or {hint}")


def class_findings(differences: Sequence[str]) -> Iterator[dict[str, Any]]:
    """Report the classes that differ between nodes."""
    for message in differences:
        yield _warning("doctor.class_versions", [], message, "install the same plugin version on all nodes")


def _named(records: Sequence[Record]) -> str:
    names = ", ".join(f"{one.cls} {key_text(one.key)} on node {one.node}" for one in records[:NAMED])
    return names + (f" and {len(records) - NAMED} more" if len(records) > NAMED else "")


def _warning(code: str, nodes: Sequence[int], message: str, hint: str) -> dict[str, Any]:
    node = nodes[0] if len(set(nodes)) == 1 else None
    return {"code": code, "severity": "warning", "node": node, "message": message, "hint": hint}
