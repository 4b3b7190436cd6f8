"""`covey doctor` names the node of each finding once, and explains a timeout."""

import pytest
from covey import __version__


@pytest.mark.parametrize(
    ("fields", "line"),
    [
        ({"message": "a file is torn", "node_name": "db"}, "db: a file is torn"),
        ({"message": "db is offline", "node_name": "db"}, "db is offline"),
        ({"message": "a file is torn"}, "node 3: a file is torn"),
    ],
)
def test_a_finding_names_its_node(fields, line, covey, bus):
    bus.responses["dcm", "doctor"] = [{"code": "doctor.x", "severity": "warning", "node": 3, "hint": ""} | fields]
    bus.responses["dcm", "version"] = __version__
    assert covey("doctor").stdout.splitlines()[0] == f"warning[doctor.x]: {line}"


def test_a_timeout_does_not_suggest_a_pending_change(covey, bus):
    def expire(**_):
        raise TimeoutError

    bus.responses["dcm", "doctor"] = expire
    result = covey("doctor")
    assert result.exit_code == 7
    assert "--timeout" in result.stderr
    assert "may still" not in result.stderr
