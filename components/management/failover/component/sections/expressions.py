"""Finds misspelt values in a `running` or `when` expression, which would make a healthy resource look failed."""

import re
from collections.abc import Mapping
from typing import Any

import covey
from covey.components.management.failover.model.resources import is_agent
from covey.components.policy.resource_states import RUNNING, STOPPED, is_unit, state_attribute
from covey.components.records.failover import ResourceRef

UNIT_VALUES = {
    "ActiveState": (
        "active",
        "reloading",
        "inactive",
        "failed",
        "activating",
        "deactivating",
        "maintenance",
        "refreshing",
    ),
    "LoadState": ("loaded", "not-found", "bad-setting", "error", "masked", "stub", "merged"),
}
AGENT_VALUES = {"State": ("running", "stopped", "promoted", "failed")}

COMMON_SUBSTATES = ("running", "exited", "dead", "reload", "start", "stop", "failed", "auto-restart")

_COMPARISON = re.compile(r"""(\w+)\s*(?:==|!=|(?:not\s+)?in)\s*([\[(][^\])]*|"[^"]*"|'[^']*')""")
_STRING = re.compile(r""""([^"]*)"|'([^']*)'""")


def find_misspelling(ref: ResourceRef, description: Mapping[str, Any]) -> tuple[str, str, bool] | None:
    """Return a message, a hint, and whether the value is certainly wrong."""
    complete = UNIT_VALUES if is_unit(ref) else AGENT_VALUES if is_agent(ref) else {}
    usual = {"SubState": COMMON_SUBSTATES} if is_unit(ref) else {state_attribute(description): RUNNING + STOPPED}
    for attribute, operand in _COMPARISON.findall(ref.running):
        for value in (double or single for double, single in _STRING.findall(operand)):
            if attribute in complete and value not in complete[attribute]:
                return f"{attribute} is never '{value}'", f"its values are {', '.join(complete[attribute])}", True
            known = usual.get(attribute, ())
            if (
                value.lower() not in known
                and attribute not in complete
                and (match := covey.closest_match(value, known))
            ):
                return f"'{value}' is an unusual value of {attribute}", f"did you mean '{match}'?", False
    return None
