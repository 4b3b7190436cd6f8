"""Subscriptions, the hold, owners and the parts of applications, under rival dispatchers and lost transactions."""

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import count

import covey
import pytest
from covey.components.interfaces.queue import LEASE_SECONDS, JobDefaults, NewEvent
from covey.components.queue import limits
from covey.components.queue.dispatcher import Dispatcher
from covey.components.queue.job_keys import JOBS_PREFIX, QUEUES_PREFIX
from covey.components.queue.machine import QueueMachine
from covey.components.queue.records import Publication
from covey.components.queue.transactions import Changes, split_transactions
from covey.components.records.hold import HOLD_KEY
from covey.components.records.registry_keys import APPLICATIONS_PREFIX
from support.queues.simulated import SimulatedRegistry, run_virtually
from support.seeds import random_seeds

pytestmark = pytest.mark.parametrize("seed", random_seeds(4))


class World(SimulatedRegistry):
    def __init__(self, seed):
        super().__init__(seed, loss=0.1)
        self._dispatchers = {}
        self._workers = count()

    async def _dispatch(self, node):
        while True:
            with suppress(covey.CoveyError):
                self._dispatchers[node] = await self.take_over()
                await self._dispatchers[node].run()
            await asyncio.sleep(self.random.uniform(0, 0.5))

    @asynccontextmanager
    async def dispatching(self, nodes=2):
        rivals = [asyncio.create_task(self._dispatch(node)) for node in range(nodes)]
        async with asyncio.timeout(600):
            yield
        for rival in rivals:
            rival.cancel()
        await asyncio.wait(rivals)

    async def send(self, call):
        """Repeat a call of a dispatcher until one has answered it."""
        while True:
            await asyncio.sleep(self.random.uniform(0, 0.1))
            if dispatcher := self._dispatchers.get(self.random.randrange(2)):
                with suppress(covey.NoQuorum):
                    return await call(dispatcher)

    async def apply(self, method, *arguments):
        return await self.send(partial(Dispatcher.execute, operation=lambda machine: method(machine, *arguments)))

    async def publish(self, event_id):
        event = Publication.pack(NewEvent("order.placed", event_id))
        (delivery,) = await self.send(lambda dispatcher: dispatcher.publish([event]))
        return delivery.published

    async def run_app(self, owner):
        """Start and stop a worker of an app on the queue `mail`."""
        report = {"queue": "mail", "outcomes": (), "take": 0, "defaults": JobDefaults(owner=owner)}
        report["worker"] = f"w{next(self._workers)}"
        sequence = count(1)
        await self.send(lambda dispatcher: dispatcher.exchange(report | {"sequence": next(sequence)}))
        await self.send(lambda dispatcher: dispatcher.exchange(report | {"sequence": next(sequence), "leaving": True}))


def test_an_event_is_acknowledged_exactly_if_a_queue_stores_it(seed):
    async def scenario():
        world = World(seed)
        ((former_pattern,),) = split_transactions(Changes(notes={("patterns", "*"): ""}), 1)
        world.write(former_pattern["key"], former_pattern["value"])
        async with world.dispatching():
            for number in range(12):
                is_subscribed = number > 0 and world.random.random() < 0.5
                await world.apply(QueueMachine.subscribe if is_subscribed else QueueMachine.unsubscribe, "audit", "*")
                published = await world.publish(str(number))
                assert bool(published.no_subscriber) != is_subscribed
                assert bool(world.read_job("audit", published.id)) == is_subscribed
        assert not world.list_keys(f"{QUEUES_PREFIX}patterns/")

    run_virtually(scenario())


def test_events_are_refused_for_exactly_as_long_as_the_hold_lasts(seed):
    async def scenario():
        world = World(seed)
        world.write(HOLD_KEY, {})
        async with world.dispatching(nodes=1):
            await world.apply(QueueMachine.subscribe, "audit", "*")
            for pause in (0, 60):
                await asyncio.sleep(pause)
                with pytest.raises(covey.Refused, match="held"):
                    await world.publish("early")
            assert not world.list_keys(JOBS_PREFIX)
            assert world.add_job("audit", "put")
            await world.apply(QueueMachine.subscribe, "late", "order.*")
            world.write(HOLD_KEY, None)
            assert (await world.publish("resumed")).queues == ["audit", "late"]

    run_virtually(scenario())


def test_a_queue_with_a_job_changes_its_app_only_when_it_is_disowned(seed):
    async def scenario():
        world = World(seed)
        async with world.dispatching():
            await world.run_app("shop")
            await asyncio.sleep(2 * LEASE_SECONDS)
        world.loss = 0  # Each new dispatcher counts the owner as running for a lease.
        async with world.dispatching(nodes=1):
            await asyncio.sleep(2 * LEASE_SECONDS)
            world.add_job("mail", "a")
            with pytest.raises(covey.Refused, match="has jobs"):
                await world.run_app("blog")
            await world.run_app("shop")
            assert await world.apply(QueueMachine.disown, "mail") == "shop"
            await world.run_app("blog")
        world.loss = 0.1
        async with world.dispatching():
            with pytest.raises(covey.Refused, match="belongs to 'blog'"):
                await world.run_app("shop")

    run_virtually(scenario())


def test_each_application_leaves_queues_for_the_next(seed, monkeypatch):
    monkeypatch.setattr(limits, "MAX_QUEUES", 16)

    async def create_all(world, name):
        created = 0
        with suppress(covey.QueueFull):
            while True:
                await world.apply(QueueMachine.subscribe, f"{name}.{created}", "t")
                created += 1
        return created

    async def scenario():
        world = World(seed)
        async with world.dispatching():
            for name, expected in (("shop", 8), ("blog", 4)):
                world.write(APPLICATIONS_PREFIX + name, {"queues": [f"{name}.*"]})
                await asyncio.sleep(1)
                assert await create_all(world, name) == expected
            assert await create_all(world, "unlisted") == 4

    run_virtually(scenario())
