"""Only covey's own class `Plugin` gets the rules for shipped code."""

import msgspec
from covey.components.management.declared.model.declaration import Declaration, RolloutPolicy
from covey.components.management.declared.model.packages import is_package_class
from msgspec.structs import replace
from support.declared.plugins import PLUGIN

STORED_BY_0_10_0 = {"class": "Plugin", "values": {"Name": "s3", "Package": "sha256:" + "0" * 64}, "approval": "given"}


def test_a_third_partys_class_of_that_name_keeps_its_stored_form_and_has_no_policy():
    declaration = msgspec.convert(STORED_BY_0_10_0, Declaration)
    assert (msgspec.to_builtins(declaration), declaration.policy) == (STORED_BY_0_10_0, None)
    assert not is_package_class(replace(PLUGIN, controller="wordpress"))


def test_a_package_has_the_default_policy():
    assert is_package_class(PLUGIN)
    assert msgspec.convert(STORED_BY_0_10_0 | {"is_package": True}, Declaration).policy == RolloutPolicy()
