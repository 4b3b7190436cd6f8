"""The status of a PostgreSQL server that shuts down while it is being read."""

from unittest.mock import MagicMock, patch

import pytest
from covey.controllers.builtin.postgresql import monitor
from covey.controllers.builtin.postgresql.directory import Identity

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("postmaster", [0, 4711], ids=["before the query", "during the query"])
def test_a_stopped_server_reports_its_shutdown(postmaster: int) -> None:
    server = MagicMock()
    server.data.identity.side_effect = [Identity("d1", "origin", 2), Identity("d1", "origin", 2, (2, 4096))]
    server.postmaster.return_value = postmaster
    server.processes.return_value = []
    server.role.return_value = "primary"
    with (
        patch.multiple(
            monitor.Monitor, _unit_warnings=MagicMock(), _query=MagicMock(side_effect=monitor.Refused("it shuts down"))
        ),
        patch.object(monitor, "Archiver"),
    ):
        status = monitor.Monitor(server).status()
    assert (status.role, status.pid, status.shutdown) == ("stopped", 0, (2, 4096))
