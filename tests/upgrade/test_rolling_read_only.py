"""A read-only connection changes nothing through any mix of this checkout and the previous release."""

import json
from pathlib import Path

import covey
import pytest
from support.bus.brokers import Brokers
from upgrade.test_rolling_streams import NEW, OLD, RELEASED_BROKER, run_released

pytestmark = pytest.mark.long

RELEASED_PROVIDER = """
import signal, sys, covey

@covey.verb(covey.Role.LOOK)
def name_role(request):
    return request.role.name

with covey.connect_sync(sys.argv[1]) as bus, bus.serve("released", {"get": name_role, "put": name_role}):
    print("ready", flush=True)
    signal.pause()
"""

RELEASED_READER = """
import json, sys, covey

with covey.connect_sync(sys.argv[1], read_only=True) as bus:
    roles = [bus.call("current", method, node=int(sys.argv[2])) for method in ("get", "put")]
    bus.call("bus", "subscriptions", node=int(sys.argv[2]))
    print("ready", json.dumps(roles), sep="\\n", flush=True)
"""


@covey.verb(covey.Role.LOOK, read_only=True)
def get(request: covey.Request) -> str:
    return request.role.name


@covey.verb(covey.Role.LOOK)
def put(request: covey.Request) -> str:
    return request.role.name


@pytest.mark.parametrize("providers_node", [OLD, NEW])
async def test_only_a_provider_that_checks_a_marked_request_gives_it_a_role(folder: Path, providers_node: int) -> None:
    brokers = Brokers(folder)
    await brokers.start(NEW)
    state = folder / str(providers_node)
    async with (
        run_released(RELEASED_BROKER, folder, OLD, brokers.port),
        run_released(RELEASED_PROVIDER, state),
        covey.connect(state) as provider,
        provider.serve("current", {"get": get, "put": put}),
    ):
        for readers_node in (OLD, NEW):
            # A broker of the previous release neither marks a request nor passes a mark on.
            expected = ["ADMIN" if readers_node == providers_node == NEW else "LOOK", "LOOK"]
            async with run_released(RELEASED_READER, folder / str(readers_node), providers_node) as output:
                assert json.loads(await output.readline()) == expected
            async with covey.connect(folder / str(readers_node), read_only=True) as bus:
                for service, roles in (("current", expected), ("released", ["LOOK", "LOOK"])):
                    assert [await bus.call(service, each, node=providers_node) for each in ("get", "put")] == roles
                # covey's own methods keep their rights. The first needs an operator.
                assert await bus.call("bus", "subscriptions", node=providers_node) is not None
                with pytest.raises(covey.Denied, match="you have look"):
                    await bus.call("bus", "drop_retained", node=providers_node)
    await brokers.stop(NEW)
