"""The records of stranded hosts, which unauthenticated peers can cause."""

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from covey.components.dcm.definitions import NodeDefinition
from covey.components.dcm.membership import excluded_hosts
from covey.components.dcm.membership.excluded_hosts import (
    MAX_STRANDED_HOSTS,
    StrandedHost,
    StrandedHostRecorder,
    read_refused_addresses,
    read_stranded_hosts,
)
from covey.components.interfaces.nodes import HostClaim
from covey.errors import NoQuorum

NODE = NodeDefinition(1, "n1", "id-1", "1" * 32, ("127.1.0.1/16",), 7400, "1" * 64)


class Registry:
    """Stands in for the bus, and counts the writes."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}
        self.writes = 0
        self.generation = 1
        self.is_writable = True

    async def ls(self, prefix: str) -> list[Any]:
        values = {key: value for key, value in self.values.items() if key.startswith(prefix)}
        return [
            SimpleNamespace(key=key, value_as=lambda kind, value=value: msgspec.convert(value, kind))
            for key, value in values.items()
        ]

    async def put(self, *, key: str, value: Any, ttl: float) -> None:
        if not self.is_writable:
            raise NoQuorum("no primary")
        self.values[key] = value
        self.writes += 1

    async def status(self) -> Any:
        return SimpleNamespace(incarnation=(self.generation, 1, 1))


@pytest.fixture
def registry(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(excluded_hosts, "call_registry", lambda bus, **_: bus)
    monkeypatch.setattr(excluded_hosts, "read_prefix", Registry.ls)
    return Registry()


def make_recorder(registry: Registry, clusters: int = 1) -> StrandedHostRecorder:
    defined = SimpleNamespace(defined=lambda: range(clusters))
    local_node: Any = SimpleNamespace(bus=registry, clusters=defined, replica=None)
    if clusters:
        local_node.replica, local_node.nodes = object(), {1: NODE}
    return StrandedHostRecorder(local_node)


def host(number: int) -> StrandedHost:
    return StrandedHost(str(number) * 64, HostClaim(f"n{number}", (f"127.1.0.{number}:7400",)))


@pytest.mark.parametrize(
    "fields",
    [
        {"name": "n2\n"},
        {"name": "\x1b[2J"},
        {"name": "run `this`"},
        {"name": "n" * 81},
        {"endpoints": []},
        {"endpoints": ["127.1.0.2:7400"] * 5},
        {"endpoints": ["<b>:7400"]},
        {"endpoints": ["1" * 81]},
    ],
)
def test_a_claim_is_short_plain_text(fields: dict[str, Any]) -> None:
    valid = {"name": "db-2.example", "endpoints": ["127.1.0.2:7400", "[fe80::1%eth0]:7400"]}
    msgspec.convert(valid, HostClaim)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(valid | fields, HostClaim)


async def test_one_member_writes_at_a_limited_rate(registry: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(excluded_hosts, "STRANDED_RATE_LIMIT", (0.0, 3.0))
    recorder = make_recorder(registry)
    for _ in range(10):
        await recorder.record_claim(host(2))
    assert registry.writes == 3


async def test_a_full_table_takes_only_renewals(registry: Any) -> None:
    for number in range(2, 2 * MAX_STRANDED_HOSTS):
        await make_recorder(registry).record_claim(host(number))
    await make_recorder(registry).record_claim(host(2))
    assert (len(registry.values), registry.writes) == (MAX_STRANDED_HOSTS, MAX_STRANDED_HOSTS + 1)


async def test_a_failed_write_does_not_reach_the_caller(registry: Any) -> None:
    registry.is_writable = False
    await make_recorder(registry).record_claim(host(2))


async def test_a_host_that_is_online_again_is_not_reported(registry: Any) -> None:
    moved = StrandedHost(NODE.key, host(3).claim)
    reinstalled = StrandedHost(host(4).key, host(1).claim)
    for each in (moved, reinstalled, host(2)):
        await make_recorder(registry).record_claim(each)
    assert await read_stranded_hosts(registry, [NODE]) == [host(2)]
    assert len(await read_stranded_hosts(registry, [])) == 3


async def test_only_a_key_refusal_from_an_unlisted_address_after_a_recovery_is_recorded(registry: Any) -> None:
    recorder = make_recorder(registry)
    await recorder.record_refusal("wrong_key", "127.1.0.2")
    await recorder.record_refusal("unknown_key", "127.1.0.3")
    await recorder.record_refusal("wrong_key", "127.1.0.1")
    await recorder.record_refusal("wrong_key", "")
    await recorder.record_refusal("revoked", "127.1.0.4")
    await make_recorder(registry, clusters=2).record_refusal("unknown_key", "127.1.0.5")
    await make_recorder(registry, clusters=0).record_refusal("wrong_key", "127.1.0.5")
    registry.generation = 0
    await recorder.record_refusal("wrong_key", "127.1.0.6")
    assert await read_refused_addresses(registry, [], []) == ["127.1.0.2", "127.1.0.3"]
    assert await read_refused_addresses(registry, [], [host(2)]) == ["127.1.0.3"]
