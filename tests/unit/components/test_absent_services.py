"""A service that is restarting gives NoService, a kind of NotFound. No caller may take that for a missing object."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from covey.components.client.groups import GroupEvents
from covey.components.management.failover.component.fencing.fencer import Fencer
from covey.components.management.failover.component.running.device_checks import DeviceChecks
from covey.components.management.failover.component.sections.inspection import inspect_nodes
from covey.components.management.failover.component.shared_state.history import append_event, read_history
from covey.components.management.failover.model.messages import Event
from covey.errors import KeyNotFound, NoService, NotFound

MIRROR = SimpleNamespace(nodes={"n2": SimpleNamespace(number=2, name="n2", state="online")}, members={})


def context_with(error):
    """Return a component's context in which the registry and all other services respond with an error."""
    failing = AsyncMock(side_effect=error)
    bus = SimpleNamespace(call=failing, registry=SimpleNamespace(get=failing, delete=failing))
    return SimpleNamespace(bus=bus, local=SimpleNamespace(node_name="n1"))


@pytest.mark.parametrize(
    ("work", "result_without_key"),
    [
        pytest.param(lambda context: read_history(context.bus, "web"), ([], 0), id="read the history"),
        pytest.param(
            lambda context: append_event(context.bus, "web", Event(0.0, "n1", "stopped", "")), None, id="add to it"
        ),
        pytest.param(lambda context: Fencer(context, MIRROR)._has_departed(MIRROR, "n2"), False, id="find a departure"),
    ],
)
def test_failover_tells_an_absent_registry_from_a_missing_key(work, result_without_key) -> None:
    assert asyncio.run(work(context_with(KeyNotFound("no such key")))) == result_without_key
    with pytest.raises(NoService):
        asyncio.run(work(context_with(NoService("no service 'registry'"))))


def test_a_device_does_not_count_as_reported_repaired_while_the_registry_is_absent() -> None:
    with pytest.raises(NoService):
        asyncio.run(DeviceChecks(context_with(NoService("no service 'registry'")), MIRROR, Mock())._publish())


def test_a_node_without_its_dcm_is_unknown_rather_than_without_failover() -> None:
    def inspect(error):
        return asyncio.run(inspect_nodes(context_with(error).bus, MIRROR, {}))["n2"]

    assert inspect(NotFound("no component 'failover'")).version == 0
    assert inspect(NoService("no service 'dcm'")) is None


def test_a_watch_does_not_start_with_an_empty_group_while_the_service_is_absent() -> None:
    bus = Mock(call=AsyncMock(side_effect=[NoService("no service 'groups'"), {"to": 7, "events": []}]))
    with pytest.raises(NoService):
        asyncio.run(GroupEvents(bus, "db").begin())
