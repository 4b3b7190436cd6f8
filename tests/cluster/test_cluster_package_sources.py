"""A project's directory as a plugin's package, through the command line and a real node."""

import os
import shutil

import pytest
from covey.testing import run_covey
from support.nodes.shipped_plugins import make_controller, read_code, write_cluster_file
from support.package_index import forget_index_settings, make_project, serving_index, use_index
from support.packages import make_wheel

pytestmark = [pytest.mark.cluster, pytest.mark.extended]


def test_a_project_is_built_only_when_it_changes_and_its_dump_needs_no_index(cluster, tmp_path, monkeypatch):
    forget_index_settings(monkeypatch, tmp_path)
    project = make_project(tmp_path / "project", name="covey-alpha", requires=["covey", "lib"])
    template = make_controller(tmp_path, "alpha", "1.0", code="f\"{__import__('lib').V}/{__import__('demo').VALUE}\"")
    shutil.unpack_archive(template, project / "src", "zip")
    file = write_cluster_file(tmp_path, {"alpha": "project"})
    first, second = (cluster(1, isolation="process")[1] for _ in range(2))

    def covey(node, *words):
        return run_covey(["--state", str(node.state), "cluster", *words], os.environ)

    def apply(node, path):
        result = covey(node, "apply", str(path), "-o", "json")
        assert result.code == 0, result.out + result.err
        return result.data["changed"]

    with serving_index(tmp_path / "index") as index:
        use_index(monkeypatch, "pip", index)
        make_wheel(index.directory, "lib", "1", {"lib.py": "V = 1"})
        assert apply(first, file)
        assert read_code(first, "Alpha") == "1/1"
        make_wheel(index.directory, "lib", "2", {"lib.py": "V = 2"})
        index.requests.clear()

        assert not apply(first, file)
        (project / "NOTES").write_text("in no wheel")
        assert not apply(first, file)
        (project / "src/demo.py").write_text("VALUE = 2")
        assert apply(first, file)
        assert read_code(first, "Alpha") == "1/2"

        dump = tmp_path / "dump.yaml"
        for options in ((), ("--files", str(tmp_path / "files"))):
            dump.write_text(covey(first, "dump", *options).out)
            assert not apply(first, dump)
            assert covey(first, "check", str(dump)).code == 0
        dump.write_text("covey: 1\nresources:" + dump.read_text().partition("\nresources:")[2])
        assert apply(second, dump)
        assert read_code(second, "Alpha") == "1/2"
        assert not apply(second, file)
        assert not index.requests

    (tmp_path / "files/alpha.Package/lib-1-py3-none-any.whl").write_text("other")
    assert "has changed since the dump" in covey(first, "apply", str(dump)).err
