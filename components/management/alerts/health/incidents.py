"""Tell whether an open alert about a failover service has something new to say. Pure: no I/O."""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from covey.components.resources.model.health_classes import TIME_BY_INCIDENT

_WORD = re.compile(r"[\w./-]+")
_NAME = re.compile(r"[A-Za-z][A-Za-z0-9.-]*")


def has_later_incident(tested: Collection[str], reported: Mapping[str, Any], values: Mapping[str, Any]) -> bool:
    """Return whether a tested attribute describes another incident than the last notification did."""
    for text, time in TIME_BY_INCIDENT.items():
        if text not in tested or not values.get(text):
            continue
        # Releases before 0.6.0 stored an incident without its time. Then only the text tells two incidents apart.
        name = time if reported.get(time) and values.get(time) else text
        if values[name] != reported.get(name):
            return True
    return False


def has_new_cause(tested: Collection[str], reported: Sequence[Mapping[str, Any]], values: Mapping[str, Any]) -> bool:
    """Return whether a service is degraded for a cause that none of the alert's notifications has named."""
    if "Degraded" not in tested or not values.get("Degraded"):
        return False
    return bool(_causes(values).difference(*map(_causes, reported)))


def _causes(values: Mapping[str, Any]) -> set[str]:
    """Return the parts of `Reason`, without what changes while a cause lasts."""
    return set(_WORD.sub(_mask_figure, values.get("Reason") or "").split("; ")) - {""}


def _mask_figure(match: re.Match[str]) -> str:
    """Replace a count, a time, a position or a numbered file. A name such as `n2` stays."""
    word = match.group()
    return "#" if any(map(str.isdigit, word)) and not _NAME.fullmatch(word) else word
