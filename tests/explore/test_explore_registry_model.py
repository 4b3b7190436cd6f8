"""Keys, leases and watches of one node against a model. One node is deterministic, so failures can be shrunk."""

import asyncio
import itertools
from contextlib import suppress
from typing import Any, NamedTuple

import covey
import pytest
from covey.testing import HostedNode, clock, cluster, node
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

__all__ = ["clock", "cluster", "node"]  # fixtures

NAMES = st.sampled_from(["a", "a/b", "b"])
TTL_SECONDS = 5

_examples = itertools.count()


class Change(NamedTuple):
    key: str
    value: int | None
    """None for a deletion."""


class Reader(NamedTuple):
    watch: Any
    first: int
    """The position in the history at which it began."""
    seen: list[Change]


class RegistryModel(RuleBasedStateMachine):
    leases = Bundle("leases")

    def __init__(self, node: HostedNode) -> None:
        super().__init__()
        self.node, self.registry = node, node.bus.registry
        self.prefix = f"/app/model/{next(_examples)}/"
        self.values: dict[str, int] = {}
        self.revisions: dict[str, int] = {}
        self.key_leases: dict[str, str | None] = {}
        self.live_leases: set[str] = set()
        self.history: list[set[Change]] = []
        self.readers: list[Reader] = []
        self.first_revisions: dict[tuple[str, str], int] = {}
        """The result of the first put with each request id and key."""
        self.numbers = itertools.count()

    def _record(self, changes: set[Change], revision: int = 0, lease: str | None = None) -> None:
        for key, value in changes:
            if value is None:
                del self.values[key], self.revisions[key], self.key_leases[key]
            else:
                self.values[key], self.revisions[key], self.key_leases[key] = value, revision, lease
        self.history.append(changes)

    def _end_lease(self, lease: str) -> None:
        self.live_leases.remove(lease)
        self._record({Change(key, None) for key, owner in self.key_leases.items() if owner == lease})

    @rule(name=NAMES, is_current=st.booleans())
    def put_if_unchanged(self, name: str, is_current: bool) -> None:
        key, value = self.prefix + name, next(self.numbers)
        revision = self.revisions.get(key, 0)
        if is_current:
            self._record({Change(key, value)}, self.node.run(self.registry.put(key, value, if_revision=revision)))
        else:
            with pytest.raises(covey.CompareFailed):
                self.node.run(self.registry.put(key, value, if_revision=revision + 1))

    @rule(name=NAMES, request_id=st.sampled_from(["x", "y"]))
    def put_with_request_id(self, name: str, request_id: str) -> None:
        """INV-14: an id that was used for this key repeats its result, and any other makes a new write."""
        key, value = self.prefix + name, next(self.numbers)
        revision = self.node.run(self.registry.put(key, value, request_id=request_id))
        if (request_id, key) in self.first_revisions:
            assert revision == self.first_revisions[request_id, key]
        else:
            self.first_revisions[request_id, key] = revision
            self._record({Change(key, value)}, revision)

    @rule(source=NAMES, target_name=NAMES)
    def rename(self, source: str, target_name: str) -> None:
        old, new = self.prefix + source, self.prefix + target_name
        if old != new and old in self.values:
            operations = [{"op": "delete", "key": old}, {"op": "put", "key": new, "value": self.values[old]}]
            result = self.node.run(self.registry.txn(then=operations))
            self._record({Change(old, None), Change(new, self.values[old])}, result.revision)

    @rule(target=leases)
    def grant(self) -> str:
        lease = self.node.call("registry", "lease_grant", ttl=TTL_SECONDS)["lease"]
        self.live_leases.add(lease)
        return str(lease)

    @rule(name=NAMES, lease=leases)
    def put_with_lease(self, name: str, lease: str) -> None:
        key, value = self.prefix + name, next(self.numbers)
        if lease in self.live_leases:
            result = self.node.call("registry", "put", key=key, value=value, lease=lease)
            self._record({Change(key, value)}, result["revision"], lease)
        else:
            with pytest.raises(covey.CoveyError, match="lease"):
                self.node.call("registry", "put", key=key, value=value, lease=lease)

    @rule(lease=leases, expire=st.booleans())
    def end_lease(self, lease: str, expire: bool) -> None:
        """Revoke a lease, or renew only the others until it has expired."""
        if lease not in self.live_leases:
            return
        self._end_lease(lease)
        if not expire:
            self.node.call("registry", "lease_revoke", lease=lease)
        for _ in range(3 if expire else 0):
            self.node.clock.advance(TTL_SECONDS / 2)
            self._renew_leases()

    @rule()
    def open_watch(self) -> None:
        watch = self.registry.watch(self.prefix)
        assert set(self._read(watch)) == set(self.values.items())
        self.readers.append(Reader(watch, len(self.history), []))

    @rule()
    def read_watches(self) -> None:
        for reader in self.readers:
            reader.seen.extend(self._read(reader.watch))
            remaining = iter(reader.seen)
            for changes in self.history[reader.first :]:
                assert set(itertools.islice(remaining, len(changes))) == changes
            assert list(remaining) == []

    def _read(self, watch: Any) -> list[Change]:
        """Read until a wait times out. Cancelling that wait must not lose a change."""
        changes = []
        with suppress(TimeoutError):
            while True:
                change = self.node.run(asyncio.wait_for(anext(watch), 0.01))
                changes.append(Change(change.key, change.value))
        return changes

    def _renew_leases(self) -> None:
        for lease in self.live_leases:
            self.node.call("registry", "lease_renew", lease=lease)

    @invariant()
    def the_listing_matches(self) -> None:
        self._renew_leases()
        listed = {
            entry.key: (entry.value, entry.mod_revision) for entry in self.node.run(self.registry.ls(self.prefix))
        }
        assert listed == {key: (value, self.revisions[key]) for key, value in self.values.items()}

    def teardown(self) -> None:
        self.read_watches()


@pytest.mark.slow
def test_keys_leases_and_watches_follow_the_model(node: HostedNode, instant_threads: None) -> None:
    limits = settings(max_examples=15, stateful_step_count=25)
    run_state_machine_as_test(lambda: RegistryModel(node), settings=limits)
