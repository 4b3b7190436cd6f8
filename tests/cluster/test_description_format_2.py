"""A controller moves from description format 1 to format 2 on a real node."""

from pathlib import Path

import pytest
from covey.testing import running_cluster
from support.nodes.backup_package import FIRST, KEY, SECOND, put_backup

pytestmark = pytest.mark.cluster


def test_values_survive_a_rename_and_reach_the_code_as_python_types(tmp_path: Path) -> None:
    description = put_backup(tmp_path, FIRST)
    with running_cluster(environment={"PYTHONPATH": str(tmp_path)}) as (node,):

        def seen() -> str:
            return str(node.covey("resource", "run", "Job", KEY, "Show", "-o", "json").data["result"]["Seen"])

        assert node.covey("resource", "set", "Job", KEY, "Retain=90d").code == 0
        assert seen() == "('str', {'Retain': 7776000.0}, 'aGk=', 0)"

        node.stop()
        description.write_text(SECOND)
        node.start()
        node.wait_ready()
        assert seen() == "('datetime', {'Keep': datetime.timedelta(days=90), 'Labels': {}}, b'hi', 0)"

        refused = node.covey("resource", "set", "Job", KEY, "Keep=366d", "-o", "json").error
        assert "at most 365d" in refused["message"]
        done = node.covey("resource", "set", "Job", KEY, "Retain=2d", "Labels=a=1", "Target=Host=h,Password=hunter2")
        assert "Host=h, Password=<redacted>" in done.out
        assert seen() == "('datetime', {'Keep': datetime.timedelta(days=2), 'Labels': {'a': 1}}, b'hi', 7)"
        assert node.covey("resource", "refresh").code == 0
        assert seen().endswith(", 7)")
        (found,) = node.covey("resource", "ls", "Job", "-s", 'Target.Host == "h"', "-o", "json").data
        assert found["attributes"]["Target"] == {"Host": "h", "Password": "<redacted>"}
        assert not [path for path in node.state.rglob("*") if path.is_file() and b"hunter2" in path.read_bytes()]

        assert (
            node.covey("resource", "set", "Job", KEY, "Target=null", "-o", "json").data["attributes"]["Target"] is None
        )
        assert "Target.Password" in node.covey("resource", "class", "Job").out
