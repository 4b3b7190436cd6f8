"""Words what must be confirmed before settings are applied or rolled back."""

from collections.abc import Sequence

from covey.components.interfaces.cluster_file import Applied, Change, ChangeSummary, RolledBack
from covey.config.hints.suggestions import format_some

ACTION_SIGNS = {"create": "+", "update": "~", "delete": "-"}


MAX_NAMED_CHANGES = 5


def deletion_question(planned: Applied) -> str:
    """Return the question about the objects that a plan deletes, or ""."""
    deleted = [f"{change.section}/{change.name}" for change in planned.changes if change.action == "delete"]
    return f"Delete {', '.join(deleted)}?" if deleted else ""


def attempt_question(planned: Applied) -> str:
    """Return the question about the halted steps that a plan repeats, or ""."""
    rows = [row for row in planned.node_changes or () if row.is_another_attempt]
    sentences = []
    if restored := [f"{row.cls} {row.key} on {row.nodes[0]}" for row in rows if row.action == "define"]:
        sentences.append(f"Restore the saved copy of {format_some(restored)}?")
    if removed := [f"{row.cls} {row.key} on {row.nodes[0]}" for row in rows if row.action == "undefine"]:
        sentences.append(f"Try again to remove {format_some(removed)}?")
    return " ".join(sentences)


def irreversible_question(steps: Sequence[str]) -> str:
    """Return the question about a plan's irreversible steps, or ""."""
    return f"This may destroy data of {format_some(steps)} for good. Go on?" if steps else ""


def rollback_question(planned: Applied, owner: str | None) -> str:
    """Return the question about a rollback, or "" if it changes no settings.

    `owner` is the team to whose settings the rollback is limited. If it is None, the question names the affected teams.
    """
    # Deletions come first, and all of them are named, even beyond the usual limit.
    changes = sorted(planned.changes, key=lambda change: change.action != "delete")
    limit = max(MAX_NAMED_CHANGES, sum(change.action == "delete" for change in changes))
    question = f"Roll back to {name_source(planned)} ({name_changes(changes, len(changes), limit)})?"
    cancelled = planned.cancelled_removals or ()
    if in_flight := [f"{each.cls} {each.key}" for each in cancelled if each.is_in_flight]:
        question = f"It may be too late to cancel the removal of {format_some(in_flight)}. {question}"
    if kept := [f"{each.cls} {each.key}" for each in cancelled if not each.is_in_flight]:
        question = f"This cancels the removal of {format_some(kept)}. {question}"
    if planned.owners and owner is None:
        question = f"This affects the entries of {', '.join(planned.owners)}. {question}"
    return question if changes else ""


def name_source(data: Applied) -> str:
    """Return a phrase for what was applied."""
    if not isinstance(data, RolledBack):
        return "the file"
    return f"version {data.version} for the owner {data.owner}" if data.owner else f"version {data.version}"


def name_changes(changes: Sequence[Change | ChangeSummary], count: int, limit: int = MAX_NAMED_CHANGES) -> str:
    """List up to `limit` changes as text, followed by "and N more" if the total `count` is larger."""
    named = [f"{ACTION_SIGNS[each.action]}{each.section}/{each.name}" for each in changes[:limit]]
    return ", ".join(named) + (f" and {count - len(named)} more" if count > len(named) else "")
