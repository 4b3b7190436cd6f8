"""How `covey resource run` and `wait` print the result of an action."""

import json
from typing import Any

import pytest
from covey.errors import Unreachable

RESULT = {"Took": 90.0, "Freed": 2**21, "Files": 3}
RUN = {
    "class": "Disk",
    "id": "2-aa",
    "key": {"Name": "a"},
    "node": 2,
    "action": "Trim",
    "result": RESULT,
    "warnings": [],
}
CLASS = {"name": "Disk", "version": 1, "controller": "disk", "key": ["Name"], "attributes": []}
FIELDS = [
    {"name": "Took", "type": "duration"},
    {"name": "Freed", "type": "uint64", "unit": "By"},
    {"name": "Files", "type": "uint32"},
]


@pytest.mark.parametrize("command", ["resource run Disk a Trim", "resource wait 5f1c"])
def test_results_have_units_in_text_only(covey: Any, bus: Any, command: str) -> None:
    bus.responses |= {
        ("resources", "deadline"): 30.0,
        ("resources", "run"): lambda **_: dict(RUN),
        ("resources", "action_wait"): lambda **_: {
            **RUN,
            "run": "5f1c",
            "state": "done",
            "who": "client-1@1",
            "uid": 0,
            **dict.fromkeys(("submitted", "started", "ended"), "2026-03-01T12:00:00Z"),
            "progress": None,
            "error": None,
            "reports": [],
        },
        ("resources", "class"): {**CLASS, "actions": [{"name": "Trim", "result": FIELDS}]},
    }

    def printed_fields() -> list[str]:
        return [" ".join(line.split()) for line in covey(*command.split()).stdout.splitlines()[1:]]

    assert printed_fields() == ["Took 1m30s", "Freed 2 MiB", "Files 3"]
    assert bus.calls[-1] == ("resources", "class", {"cls": "Disk", "of_node": 2})
    bus.responses["resources", "class"] = Unreachable("node 2 does not respond")
    assert printed_fields() == ["Took 90", "Freed 2097152", "Files 3"]


def test_json_keeps_raw_results(covey: Any, bus: Any) -> None:
    bus.responses |= {("resources", "deadline"): 30.0, ("resources", "run"): lambda **_: dict(RUN)}
    assert json.loads(covey("resource", "run", "Disk", "a", "Trim", "-o", "json").stdout)["data"]["result"] == RESULT
