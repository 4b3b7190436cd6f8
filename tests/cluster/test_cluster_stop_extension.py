"""Commands wait for a component that extends its stop on a real daemon."""

from collections.abc import Callable
from pathlib import Path

import pytest
from covey.testing import Cluster
from support.nodes.slow_stop import SlowStop

pytestmark = pytest.mark.cluster


@pytest.mark.extended
def test_only_the_default_timeout_of_a_command_follows_an_extended_stop(
    nodes: Callable[..., Cluster], tmp_path: Path
) -> None:
    slow = SlowStop(tmp_path)
    cluster = nodes(2, "process", environment={"PYTHONPATH": str(tmp_path)})
    cluster.up()
    slow.delay("n2", 38)  # The default timeout of `node undefine` is 30 s.

    impatient = cluster[1].covey("node", "offline", "n2", "--wait", "--timeout", "1s", "-o", "json")
    assert "timeout" in impatient.error["code"]
    assert cluster[1].covey("node", "undefine", "n2", "--yes", "-o", "json").data["erased"]
    assert slow.finished_as_member("n2")
