"""An author learns how to correct a plugin, and a node notices the corrected package."""

import sys

import pytest
from covey.controllers.runtime.binding import bind
from covey.plugins.discovery import rescan
from covey.plugins.manager import PluginManager
from support.nodes.fake_packages import put_controller


@pytest.mark.parametrize(
    ("record", "is_changed"),
    [
        ("a.py,sha256=new,1", True),
        ("a.py,sha256=old,1\n__pycache__/a.pyc,,\ncovey_inbox-1.2.dist-info/direct_url.json,sha256=x,1", False),
    ],
)
def test_a_reinstalled_version_differs_only_if_its_files_do(tmp_path, monkeypatch, record, is_changed):
    put_controller(tmp_path, "inbox", "return []")
    monkeypatch.syspath_prepend(tmp_path)
    path = tmp_path / "covey_inbox-1.2.dist-info/RECORD"
    path.write_text("a.py,sha256=old,1")
    before = rescan()
    path.write_text(record)
    assert (rescan() != before) == is_changed


def test_the_reason_for_an_invalid_description_includes_the_fix(tmp_path, monkeypatch):
    put_controller(tmp_path, "inbox", "return []")
    monkeypatch.syspath_prepend(tmp_path)
    path = tmp_path / "covey_inbox/inbox.yaml"
    path.write_text(path.read_text().replace("uint32", "int"))
    plugins = PluginManager()
    plugins.load("covey.controllers", only=["inbox"], accept=bind)
    del sys.modules["covey_inbox"]
    (status,) = [each for each in plugins.status() if each.name == "inbox"]
    assert "(did you mean 'int64'?) (allowed: " in status.reason
