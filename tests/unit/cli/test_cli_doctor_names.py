"""`covey doctor` names the node of each finding once."""

import pytest


@pytest.mark.parametrize(
    ("fields", "line"),
    [
        ({"message": "a file is torn", "node_name": "db"}, "db: a file is torn"),
        ({"message": "db is offline", "node_name": "db"}, "db is offline"),
        ({"message": "a file is torn"}, "node 3: a file is torn"),  # An older release sends no name.
    ],
)
def test_a_finding_names_its_node(fields, line, covey, bus):
    bus.responses["dcm", "doctor"] = [{"code": "doctor.x", "severity": "warning", "node": 3, "hint": ""} | fields]
    assert covey("doctor").stdout.splitlines()[0] == f"warning[doctor.x]: {line}"
