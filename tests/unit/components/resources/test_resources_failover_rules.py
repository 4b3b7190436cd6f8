"""Which manual changes to the resources of a failover service are allowed on which node."""

import json
from typing import Any

import msgspec
import pytest
from covey.components.interfaces.registry import RegistryEntry
from covey.components.management.failover.component.sections.definition import ServiceEntry
from covey.components.records import failover
from covey.components.resources.messages import ChangeRequest
from covey.components.resources.rpc.failover_rules import is_among_units, managed_resources, needs_check
from covey.errors import ResourceManaged

DATABASE = {"class": "Database", "key": "shop", "start": "Open", "stop": "Close"}
LIFECYCLE = {"Open", "Close", "Start", "Stop", "Restart", "Promote", "Demote"}
READ_ONLY = {"Monitor", "Validate"}
OTHER = {"Reload", "Backup"}


def item(key: str, value: msgspec.Struct) -> RegistryEntry:
    return RegistryEntry(key, json.loads(msgspec.json.encode(value)), 1)


def stored_items(entries: list[dict[str, Any]], **state: Any) -> list[RegistryEntry]:
    """Return the items as failover itself writes them."""
    definition = ServiceEntry.model_validate({"resources": entries}).definition()
    return [item(f"{failover.SERVICES}db", definition), item(f"{failover.STATES}db", failover.State(**state))]


def allowed_changes(items: list[RegistryEntry], node_name: str) -> set[str]:
    changes = {action: ChangeRequest("run", "Database", action=action) for action in LIFECYCLE | READ_ONLY | OTHER}
    changes["undefine"] = ChangeRequest("undefine", "Database")
    allowed = set()
    for name, change in changes.items():
        try:
            for resource in managed_resources("Database", items) if needs_check(change) else ():
                resource.check(change, node_name)
        except ResourceManaged as error:
            assert "failover service db" in error.message and error.details == {"service": "db"}
        else:
            allowed.add(name)
    return allowed


@pytest.mark.parametrize(
    ("state", "on_n1", "on_n2"),
    [
        ({}, set(), set()),
        ({"owner": "n1", "active": True}, OTHER, set()),
        ({"owner": "n1"}, set(), set()),
        ({"owner": "n1", "active": True, "paused": True}, OTHER | LIFECYCLE, set()),
        ({"owner": "n1", "paused": True}, set(), set()),
        ({"owner": "n1", "active": True, "blocked": {"n1": "stuck"}}, OTHER | {"Close"}, set()),
        ({"owner": "n1", "active": True, "paused": True, "blocked": {"n2": "stuck"}}, set(), {"Close"}),
    ],
    ids=["new", "running", "stopped", "paused", "paused while stopped", "blocked", "paused and blocked elsewhere"],
)
def test_the_state_decides_what_each_node_may_do(state: dict[str, Any], on_n1: set[str], on_n2: set[str]) -> None:
    items = stored_items([DATABASE], **state)
    assert allowed_changes(items, "n1") == on_n1 | READ_ONLY
    assert allowed_changes(items, "n2") == on_n2 | READ_ONLY


def test_a_resource_stays_managed_until_its_undefined_service_has_stopped() -> None:
    resources = (msgspec.convert(DATABASE, failover.ResourceRef),)
    _, state = stored_items([DATABASE], owner="n1", active=True, resources=resources)
    assert allowed_changes([state], "n2") == READ_ONLY


def test_a_definition_without_a_state_is_enforced() -> None:
    definition, _ = stored_items([DATABASE])
    assert allowed_changes([definition], "n1") == READ_ONLY


def test_a_resource_that_is_only_checked_is_not_managed() -> None:
    items = stored_items([{"class": "Address", "key": "a"}, {"class": "Database", "key": "shop", "check_only": True}])
    assert allowed_changes(items, "n2") == LIFECYCLE | READ_ONLY | OTHER | {"undefine"}


def test_other_classes_are_not_managed() -> None:
    assert managed_resources("Address", stored_items([DATABASE])) == []


def test_forced_changes_and_set_values_are_not_checked() -> None:
    assert not needs_check(ChangeRequest("run", "Database", action="Start", force=True))
    assert not needs_check(ChangeRequest("undefine", "Database", force=True))
    assert not needs_check(ChangeRequest("set", "Database"))


@pytest.mark.parametrize(
    ("key", "unit", "matches"),
    [
        ("nginx", "nginx.service", True),
        ("nginx.service", "nginx.service", True),
        ("nginx", "nginx-debug.service", False),
        ("postgresql@15-main", "postgresql@.service", True),
        ("postgresql@15-main", "postgresql@14-main.service", False),
        ("postgresql", "postgresql@.service", False),
    ],
)
def test_a_key_names_a_unit_in_short_form_or_through_its_template(key: str, unit: str, matches: bool) -> None:
    assert is_among_units(key, [unit]) == matches
