"""The line that an alert leaves in the log."""

from unittest.mock import Mock

import pytest
from covey.components.management.alerts.conditions.responses import Responder
from covey.components.management.alerts.definitions import Condition, Record, Response, Transition

FINDING = {"Code": "x", "Severity": "warning", "Message": "jobs wait", "Hint": "start a worker"}


@pytest.mark.parametrize(
    ("cls", "values", "details"),
    [
        ("Disk", {"Used": 95}, "Disk x on node web: Used 95"),
        ("Finding", FINDING, "Finding x: jobs wait (hint: start a worker)"),
    ],
)
async def test_a_line_names_the_node_and_repeats_nothing(cls, values, details, caplog) -> None:
    node = Mock(number=1)
    node.name = "web"
    responder = Responder(Mock(), Mock(), node, Mock(), Mock(), Mock())
    alert = Mock(
        condition=Condition(cls=cls, event=""),
        record=Record("full", "", cls, "1-a", {"Name": "x"}, 1),
        transition=Transition(1, "fired", "2026-03-01T00:00:00.000Z", values),
        response=Response(log="warning"),
        reminder=0,
    )
    responder.log_transition(alert)
    await responder.run_response(alert, "web")
    assert caplog.messages == [f"warning: full fired: {details}"] * 2
