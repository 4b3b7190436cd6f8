"""A value that is valid for its annotation arrives equal and of the same type, on each path and in both clients."""

import random
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import covey
import msgspec
import pytest
from covey.bus import codec
from covey.bus.rpc.services.service import Verb
from covey.testing import Node, running_cluster
from jsonschema import Draft202012Validator
from support.generated_values import Generator, Money, spell_out

pytestmark = pytest.mark.slow

VALUES_PER_SEED = 3


@pytest.fixture(autouse=True)
def _register_money(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("covey.bus.values.registered_types.conversions", {})
    covey.register_type(Money, lambda money: money.cents, Money)


@pytest.fixture(scope="module")
def real_node() -> Iterator[Node]:
    with running_cluster() as nodes:
        yield nodes[1]


class Case:
    """The annotation and the values of a seed, and a handler that takes and returns that type."""

    def __init__(self, seed: int) -> None:
        self.annotation, draw = Generator(seed).kind()
        rng = random.Random(seed)
        self.values = [draw(rng) for _ in range(VALUES_PER_SEED)]
        self.name = f"values{seed}"
        self.received: list[Any] = []

        def echo(value):
            self.received.append(value)
            return value

        echo.__annotations__ = {"value": self.annotation, "return": self.annotation}
        self.echo = echo

    def check(self, sent: Any, **arrived: Any) -> None:
        for path, value in arrived.items():
            assert spell_out(value) == spell_out(sent), f"{self.name}, {path}: {self.annotation}"


def expecting_refusal_of_bytes(value: Any) -> AbstractContextManager[Any]:
    """The registry stores JSON, as the manual says."""
    has_bytes = repr(bytes) in repr(spell_out(value))
    return pytest.raises(covey.BadArguments, match="contains type bytes") if has_bytes else nullcontext()


async def test_the_async_client(real_node: Node) -> None:
    async with real_node.connect() as bus:
        for case in map(Case, range(20)):
            name, annotation, queue = case.name, case.annotation, bus.queue(case.name)
            async with bus.serve(name, {"echo": case.echo}), bus.subscribe(name) as events, queue.work(case.echo):
                for value in case.values:
                    result = await bus.call_as(annotation, name, "echo", value=value)
                    case.check(value, argument=case.received.pop(), result=result)
                    await bus.publish(name, value)
                    case.check(value, event=(await events.get(30)).body_as(annotation))
                    job_result = await (await queue.put(value)).result_as(annotation, 30)
                    case.check(value, job=case.received.pop(), job_result=job_result)
                    with expecting_refusal_of_bytes(value):
                        await bus.registry.put(f"/app/{name}", value)
                        case.check(value, registry=(await bus.registry.get(f"/app/{name}")).value_as(annotation))


def test_the_blocking_client(real_node: Node) -> None:
    with covey.connect_sync(real_node.state) as bus:
        for case in map(Case, range(20, 40)):
            name, annotation, queue = case.name, case.annotation, bus.queue(case.name)
            with bus.serve(name, {"echo": case.echo}), bus.subscribe(name) as events, queue.work(case.echo):
                for value in case.values:
                    result = bus.call_as(annotation, name, "echo", value=value)
                    case.check(value, argument=case.received.pop(), result=result)
                    bus.publish(name, value)
                    case.check(value, event=events.get(30).body_as(annotation))
                    job_result = queue.put(value).result_as(annotation, 30)
                    case.check(value, job=case.received.pop(), job_result=job_result)
                    with expecting_refusal_of_bytes(value):
                        bus.registry.put(f"/app/{name}", value)
                        case.check(value, registry=bus.registry.get(f"/app/{name}").value_as(annotation))


def check_without_a_node(seed: int) -> None:
    case = Case(seed)
    verb = Verb("echo", case.echo, covey.Role.LOOK)
    result_schema = Draft202012Validator(verb.describe()["result"])

    def receive(value: Any) -> Any:
        [arguments] = verb.decode_arguments(codec.encode_item({"value": value}), 1)
        assert not isinstance(arguments, Exception), f"{case.name}: {arguments}"
        return arguments["value"]

    for value in case.values:
        plain = codec.decode_body(codec.encode_item(verb.limit_result(value) if verb.limit_result else value))
        case.check(value, argument=receive(value), sent_back=receive(plain))
        result_schema.validate(msgspec.json.decode(msgspec.json.encode(plain)))


def test_a_result_matches_its_schema_and_can_be_sent_back_as_plain_data() -> None:
    for seed in range(100, 220):
        check_without_a_node(seed)
