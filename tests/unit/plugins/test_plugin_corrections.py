"""An author learns how to correct a plugin."""

import sys

from covey.controllers.runtime.binding import bind
from covey.plugins.manager import PluginManager
from support.nodes.fake_packages import put_controller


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
