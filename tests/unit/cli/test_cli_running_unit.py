"""What `covey node restart` checks about a unit."""

import subprocess
from unittest.mock import Mock

import pytest
from covey.cli.node.running_unit import check_unit
from covey.errors import Refused


@pytest.mark.parametrize(
    ("output", "message"),
    [("", "is unknown"), ("LoadState=loaded\nActiveState=active\nKillMode=mixed\n", "has KillMode=mixed")],
)
def test_a_property_that_systemctl_omits_is_unknown(monkeypatch: pytest.MonkeyPatch, output: str, message: str) -> None:
    monkeypatch.setattr(subprocess, "run", Mock(return_value=Mock(stdout=output, returncode=0)))
    with pytest.raises(Refused, match=message):
        check_unit("covey.service")
