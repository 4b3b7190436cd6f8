"""A plugin keeps a name that it could use before a built-in plugin had it."""

import pytest
from covey.plugins.discovery import rescan
from support.nodes.fake_components import put_component, source


@pytest.mark.parametrize("name", ["app", "plugin"])
def test_a_component_does_not_share_its_name_with_a_later_built_in_controller(tmp_path, monkeypatch, name):
    assert [each.is_built_in for each in rescan() if each.name == name] == [True]
    put_component(tmp_path, name, source(name))
    monkeypatch.syspath_prepend(tmp_path)
    assert [each.group for each in rescan() if each.name == name] == ["covey.components"]
