"""`covey cluster apply` and `covey cluster dump`: the cluster's settings as a file."""

import json
import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from covey.cli.core.output import Block
from covey.cli.core.session import Session, run_query

from .confirmation import effects_table, run_confirmed
from .node_changes import apply_and_undefine, render_node_changes
from .rollout import render_rollout_outcome, run_with_rollout

if TYPE_CHECKING:
    from covey.components.interfaces.cluster_file import Applied, Change
    from covey.components.operations.settings_change import SettingsChange


TIMEOUT_SECONDS = 60.0
_UNSET = object()


def run_change(change: SettingsChange, plan: bool, undefine: bool, wait: bool) -> int:
    """Apply or plan a file or a version, and print the changes."""
    change.shows_irreversible |= plan
    if undefine:
        return apply_and_undefine(change, _render_result, plan, wait)
    if plan:
        return run_query(change.plan, _render_result, timeout=TIMEOUT_SECONDS)
    return run_confirmed(change, lambda: run_with_rollout(change.commit, _render_result, wait, TIMEOUT_SECONDS))


def render_changes(changes: list[Change]) -> Iterator[Block]:
    """Render each change with the fields that differ."""
    from covey.components.operations.questions import ACTION_SIGNS

    for change in changes:
        yield f"{ACTION_SIGNS[change.action]} {change.section}/{change.name}"
        yield from _describe_owner(change)
        if change.action != "delete":
            yield from _changed_fields(change.before or {}, change.after)
        if isinstance(change.matching_nodes, list):
            yield f"    matching nodes: {', '.join(change.matching_nodes) or 'none'}"


def _describe_owner(change: Change) -> Iterator[str]:
    if change.previous_owner is None:
        yield f"    adopted by {change.owner}"
    elif change.previous_owner and change.owner:
        yield f"    taken over by {change.owner} from {change.previous_owner}"
    elif change.previous_owner:
        yield f"    no longer owned by {change.previous_owner}"


def _render_result(data: Applied) -> Iterator[Block]:
    from covey.components.operations.outcome import list_removed
    from covey.components.operations.questions import ACTION_SIGNS, name_source

    source = name_source(data)
    yield from render_changes(data.changes)
    for section, names in data.kept.items():
        yield f"{section} not in the file, kept: {', '.join(names)}"
    yield from render_node_changes(data)
    if data.effects:
        yield effects_table(data.effects)
    counts = Counter[str](change.action for change in data.changes)
    if counts and isinstance(data.current_version, int):
        yield f"the settings are {'still' if data.plan else 'now'} at version {data.current_version}"
    if not counts and data.cancelled_removals:
        ending = "stopped" if any(each.is_in_flight for each in data.cancelled_removals) else "cancelled"
        outcome = f"would be {ending}; nothing was written" if data.plan else ending
        yield f"the settings already match {source}; {len(data.cancelled_removals)} pending removal(s) {outcome}"
    elif not counts and any(row.is_another_attempt for row in data.node_changes or ()):
        outcome = "would get another attempt; nothing was written" if data.plan else "get another attempt"
        yield f"the settings already match {source}; the halted steps {outcome}"
    elif not counts and list_removed(data):
        outcome = "this would finish the rollback; nothing was written" if data.plan else "this finishes the rollback"
        yield f"the settings already match {source}; {outcome}"
    elif not counts and data.node_changes:
        yield f"no changes: the settings already match {source}, but the resources above may not"
    elif not counts:
        yield f"no changes: the cluster already matches {source}"
    elif data.plan:
        yield "plan: " + ", ".join(f"{counts[action]} to {action}" for action in ACTION_SIGNS) + "; nothing was written"
    else:
        yield ", ".join(f"{counts[action]} {action}d" for action in ACTION_SIGNS) + f" at revision {data.revision}"
    yield from render_rollout_outcome(data)


def _changed_fields(before: Any, after: Any) -> Iterator[str]:
    from covey.bus.text.text_diff import is_long_text, unified_diff

    if not (isinstance(before, dict) and isinstance(after, dict)):
        before, after = {"value": before}, {"value": after}
    for path, old, new in _differences(before, after):
        texts = [value for value in (old, new) if value is not _UNSET]
        if any(map(is_long_text, texts)) and all(isinstance(value, str) for value in texts):
            yield f"    {path}:" + " (unset)" * (new is _UNSET)
            old_text, new_text = ("" if value is _UNSET else value for value in (old, new))
            yield from (f"      {line}" for line in unified_diff(old_text, new_text))
        elif before:
            yield f"    {path}: {_format_value(old)} -> {_format_value(new)}"
        else:
            yield f"    {path}: {_format_value(new)}"


def _differences(before: dict[str, Any], after: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Yield the dotted path and both values of each field that differs. A list is one value."""
    for key in after | before:
        if before.get(key) == after.get(key) and (not prefix or (key in before) == (key in after)):
            continue
        path = prefix + (key if re.fullmatch(r"[\w/-]+", key) else json.dumps(key, ensure_ascii=False))
        old, new = before.get(key, {}), after.get(key, {})
        if isinstance(old, dict) and isinstance(new, dict) and (old or new):
            yield from _differences(old, new, f"{path}.")
        else:
            yield path, before.get(key, _UNSET), after.get(key, _UNSET)


def _format_value(value: Any) -> str:
    return "(unset)" if value is _UNSET else json.dumps(value, ensure_ascii=False)


def dump_file(version: int | None, owner: str | None, directory: Path | None) -> int:
    """Print the cluster's settings, or a version of them, as a file. Its contents go into `directory`, if given."""
    from .sources import expand_dump

    async def request(session: Session) -> dict[str, Any]:
        data = await session.dcm().cluster_dump(version=version, owner=owner)
        return await expand_dump(session, data, directory)

    return run_query(request, lambda data: [as_yaml(data)], timeout=TIMEOUT_SECONDS)


def as_yaml(data: Any) -> str:
    """Return YAML that reads back as `data` under both YAML 1.1 and 1.2, and is safe to show on a terminal."""
    import yaml
    from covey.config.loading.yaml_scalars import resolve

    class Dumper(yaml.SafeDumper):
        def ignore_aliases(self, data: Any) -> bool:
            return True

    def represent(dumper: yaml.SafeDumper, text: str) -> yaml.Node:
        style: str | None
        is_multiline = "\n" in text and text.replace("\n", "").isprintable()
        if is_multiline and text.strip() and not text.endswith("\n\n"):
            style = "|"
        elif not text.isprintable():
            style = '"'
        else:
            style = None if isinstance(resolve(text), str) else "'"
        return dumper.represent_scalar("tag:yaml.org,2002:str", text, style)

    Dumper.add_representer(str, represent)
    readable = json.dumps(data, ensure_ascii=False).isprintable() and (sys.stdout.encoding or "").lower() == "utf-8"
    return yaml.dump(data, Dumper=Dumper, sort_keys=False, allow_unicode=readable, width=sys.maxsize).rstrip("\n")
