"""Sources and dumps of declared contents, through the command line and real daemons."""

import random
from pathlib import Path

import pytest
import yaml
from covey.controllers.schema.content import MAX_CONTENT_BYTES
from covey.testing import running_cluster
from support.nodes.pages_plugin import install_pages

pytestmark = pytest.mark.cluster

LARGE_FILES = 17
"""More than the command sends in one request."""


def test_sources_reach_the_nodes_and_dumps_change_nothing(tmp_path: Path) -> None:
    install_pages(tmp_path)
    bodies = {f"p{index}": random.Random(index).randbytes(MAX_CONTENT_BYTES) for index in range(LARGE_FILES)}
    bodies["text"] = b"first\n  second\n"
    entries = {}
    for name, body in bodies.items():
        (tmp_path / name).write_bytes(body)
        (tmp_path / name).chmod(0o644)
        entries[name] = {"class": "Page", "values": {"Name": name, "Body": {"source": name}}}
    entries["text"]["values"]["Origin"] = {"source": "only a mapping"}
    entries["text"]["per_node"] = {"n2": {"Body": "other\n"}}
    file = tmp_path / "cluster.yaml"
    file.write_text(yaml.safe_dump({"covey": 1, "resources": entries}))

    with running_cluster(2, environment={"PYTHONPATH": str(tmp_path)}) as cluster:
        first, second = cluster[1], cluster[2]
        applied = first.covey("cluster", "apply", str(file))
        assert (applied.code, "warning" in applied.err) == (0, False)
        assert f"({MAX_CONTENT_BYTES} bytes)" in applied.out
        for name, body in (bodies | {"text": b"other\n"}).items():
            assert (second.state / f"{name}.page").read_bytes() == body

        plain = second.covey("cluster", "dump")
        assert "Body: |\n        first\n          second\n" in plain.out
        assert "--files" in plain.err
        with_files = second.covey("cluster", "dump", "--version", "1", "--files", str(tmp_path / "out"))
        assert (tmp_path / "out" / "p0.Body").read_bytes() == bodies["p0"]
        for dump in (plain, with_files):
            file.write_text(dump.out)
            assert not first.covey("cluster", "apply", str(file), "-o", "json").data["changed"]

        (tmp_path / "out" / "text.Body").write_text("edited")
        assert "another content" in second.covey("cluster", "dump", "--files", str(tmp_path / "out")).err
        (tmp_path / "out" / "text.Body").unlink()
        missing = first.covey("cluster", "apply", str(file))
        assert missing.code == 10
        assert "No such file" in missing.err
