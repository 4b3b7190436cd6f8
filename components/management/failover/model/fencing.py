"""Whether and how a node is fenced, and what a fencing means for its services. Pure: no I/O.

No decision depends on a record of a fencing. It ends the claims that the node had when it began, as the node would by
confirming its stops. So no other service needs a second one, and a later run of the node makes claims that it does not
cover.

Invariants: 1. A node is fenced only under its fence lock, and takes no service's lock meanwhile. 2. A node that runs a
paused service, that the registry needs, or that is in another cluster is never fenced. 3. Only a power-off ends a lease
early. 4. A fencing ends neither the claim nor the lease of a host that has had the name before.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import groupby, takewhile
from typing import Literal

from covey.components.records.failover import State

from .messages import Device
from .placement import Situation

RETRY_SECONDS = 5.0
"""How long a node waits after a failed attempt. It leaves the services to the other nodes meanwhile."""

REJOIN_SECONDS = 30.0
"""How long a node that has rejoined the view may take to report its services, before it is fenced for its silence."""

REMOVAL_RETENTION_SECONDS = 3600.0
"""How long the removal of a node without claims is remembered. A claim can become known after the removal."""


@dataclass(frozen=True)
class Level:
    """Devices, by name, that must all succeed."""

    devices: tuple[str, ...]


@dataclass(frozen=True)
class FenceCommand:
    """A service's fence command, with its arguments expanded. Commands with the same arguments are equal."""

    words: tuple[str, ...]
    service: str = field(compare=False)
    timeout: float = field(compare=False)


Method = Level | FenceCommand


@dataclass(frozen=True)
class Attempt:
    """Methods to try in order until one succeeds. With a `refusal`, the node may only be found to be off already."""

    methods: tuple[Method, ...]
    refusal: str = ""

    @property
    def action(self) -> Literal["off", "status"]:
        """What the devices are asked for."""
        return "status" if self.refusal else "off"

    def includes(self, earlier: Attempt) -> bool:
        """Return whether an attempt in progress may go on. It may not if a device or a command has been removed."""
        return self.action == earlier.action and set(self.methods).issuperset(earlier.methods)


@dataclass(frozen=True)
class Target:
    """What is known about a node. `devices` are its own, and `services` are those of the cluster.

    The registry would lose its majority without an `essential` node. A `departed` one has shut down gracefully.
    `other_cluster` is the cluster in which its host works now, if that is not this one.
    """

    node: str
    services: tuple[Situation, ...]
    devices: dict[str, Device]
    essential: bool = False
    departed: bool = False
    other_cluster: str = ""

    @property
    def owned(self) -> list[Situation]:
        """The services whose stop the node has not confirmed."""
        return [each for each in self.services if each.state.is_owned_by(self.node)]

    @property
    def out_of_reach(self) -> set[str]:
        """The services that a host may still run which had the node's name before."""
        claimed = {each.name for each in self.owned if each.escapes_fencing}
        return claimed | {each.name for each in self.services if self.node in each.former_blockers}

    @property
    def levels(self) -> tuple[Level, ...]:
        """The devices, in the order in which they are tried."""
        ranked = sorted((device.level, name) for name, device in self.devices.items())
        groups = groupby(ranked, key=lambda pair: pair[0])
        return tuple(Level(tuple(name for _, name in group)) for _, group in groups)

    @property
    def refusal(self) -> str:
        """Why the node must not be fenced, or ""."""
        if self.other_cluster:
            return f"{self.node} is in the cluster {self.other_cluster}"
        for service in self.owned:
            if service.state.paused:
                return f"{self.node} runs the paused service {service.name}"
        if self.essential:
            return f"the registry would lose its majority without {self.node}"
        return ""

    def command(self, service: Situation) -> FenceCommand:
        """Return a service's command for this node. It has no words if the service has none."""
        definition = service.definition
        template = definition.fence or ()
        words = (word.replace("{node}", self.node).replace("{service}", service.name) for word in template)
        return FenceCommand(tuple(words), service.name, definition.fence_timeout)

    def attempt(self, *last_resort: FenceCommand) -> Attempt:
        """Return the attempt with all devices. A command cannot report a status, so a refusal rules it out."""
        if self.refusal:
            return Attempt(self.levels, self.refusal)
        return Attempt((*self.levels, *(command for command in last_resort if command.words)))


class FenceMachine:
    """The decisions of the node `me`. The caller repeats each under the lock, and cancels an attempt if it changes."""

    def __init__(self, me: str) -> None:
        self.me = me
        self._online: dict[str, str] = {}
        self._rejoined_at: dict[str, float] = {}
        self._first_rejoins: dict[str, tuple[int, float]] = {}
        """By service: the token of its owner's claim, and when the owner first rejoined under that claim."""
        self._removed_at: dict[str, float] = {}
        self._failures: dict[tuple[str, Attempt], tuple[float, str]] = {}

    def observe(self, now: float, online: Mapping[str, str]) -> bool:
        """Take note of the view, which has a boot id for each node's daemon. Return whether it has changed.

        The view is empty while this node is outside it, which says nothing about the others.
        """
        previous = self._online
        self._online = dict(online)
        self._rejoined_at = {node: at for node, at in self._rejoined_at.items() if node in online}
        if previous:
            self._rejoined_at |= {node: now for node, boot_id in online.items() if previous.get(node) != boot_id}
        removed_at = self._removed_at | dict.fromkeys(previous, now)
        self._removed_at = {node: at for node, at in removed_at.items() if online and node not in online}
        return self._online != previous

    def forget_unused(self, now: float, states: Mapping[str, State]) -> None:
        """Drop the recorded times of nodes rejoining and leaving the cluster, where no decision needs them any more.

        Rejoin times are kept by service, until the service is deleted. The time at which a node left is dropped once it
        is old, unless a service is still recorded as active on that node. `states` has each existing service, by name.
        """
        self._first_rejoins = {name: rejoin for name, rejoin in self._first_rejoins.items() if name in states}
        owners = {state.owner for state in states.values() if state.active}
        for node in self._removed_at.keys() - owners:
            if now >= self._removed_at[node] + REMOVAL_RETENTION_SECONDS:
                del self._removed_at[node]

    def for_service(self, now: float, target: Target, name: str) -> Attempt | None:
        """Decide for a service whose lock this node holds: the target's lease has expired, or its stop has failed."""
        for service in target.services:
            if service.name == name and _waits_for_fencing(service, target.node):
                if self._awaits_report(now, service):
                    return None
                return target.attempt(target.command(service))
        return None

    def _awaits_report(self, now: float, service: Situation) -> bool:
        """Whether the silent owner has just rejoined. Its guard has normally stopped the service, and it will say so.

        Only the first rejoin counts for a claim, or a daemon that keeps crashing would never be fenced.
        """
        state = service.state
        if state.blocked or state.owner not in self._rejoined_at:
            return False
        token, rejoined_at = self._first_rejoins.get(service.name, (None, 0.0))
        if token != state.token:
            rejoined_at = self._rejoined_at[state.owner]
        if now >= rejoined_at + REJOIN_SECONDS:
            return False
        self._first_rejoins[service.name] = state.token, rejoined_at
        return True

    def for_absence(self, now: float, target: Target) -> Attempt | None:
        """Decide for a node outside the view, whose leases may not have expired yet."""
        if target.node in self._online or self.me not in self._online or not target.devices:
            return None
        wanted = [each for each in target.owned if each.defined and not (each.stop_reason or each.held)]
        stranded = [each for each in wanted if self.me in each.ranking and not each.escapes_fencing]
        if any(each.state.paused_for for each in stranded):
            return target.attempt()  # A paused service is a `refusal`, so the devices only report their status.
        if not stranded or target.refusal:
            return None
        is_leaving = any(each.members[target.node].leaving for each in stranded if target.node in each.members)
        if is_leaving or target.departed:  # The absence is planned.
            return None
        if target.node not in self._removed_at:  # This node has never seen it online, so it may only be booting.
            return None
        absence = now - self._removed_at[target.node]

        def is_due(level: Level) -> bool:
            delays = [target.devices[name].after for name in level.devices]
            return all(delay is not None and delay <= absence for delay in delays)

        due = tuple(takewhile(is_due, target.levels))
        return Attempt(due) if due else None

    def failed(self, now: float, node: str, attempt: Attempt, problem: str) -> None:
        """Take note of a failure, so that each of the node's other services does not repeat the attempt."""
        self._failures = {key: failure for key, failure in self._failures.items() if now < failure[0]}
        self._failures[node, attempt] = now + RETRY_SECONDS, problem

    def recent_failure(self, now: float, node: str, attempt: Attempt) -> str:
        """Return why this attempt has just failed, or "" if it may be made."""
        retry_at, problem = self._failures.get((node, attempt), (now, ""))
        return problem if now < retry_at else ""


def _waits_for_fencing(service: Situation, node: str) -> bool:
    state = service.state
    if state.blocked:
        return service.fence_target == node
    is_silent = node not in service.members and service.holder != node
    return state.is_owned_by(node) and is_silent and not (state.paused or service.escapes_fencing)


def released_services(before: Target, after: Target, method: Method) -> Iterator[tuple[str, State]]:
    """Yield the services that a successful fencing releases, with their new states.

    `before` dates from before the fencing began, and `after` is current.
    """
    node = before.node
    earlier = {service.name: service for service in before.services if service.name not in before.out_of_reach}
    for service in after.services:
        if service.name not in earlier:
            continue
        if isinstance(method, FenceCommand) and method != before.command(earlier[service.name]):
            continue
        if state := _state_after_fencing(node, earlier[service.name].state, service.state):
            yield service.name, state


def _state_after_fencing(node: str, before: State, state: State) -> State | None:
    if state.paused and not state.paused_for:
        return None  # The operator who paused it may start it by hand when the host is back.
    if state.paused and not before.paused:
        return None  # Only a node that had come back could pause it for a restart.
    has_same_claim = before.is_owned_by(node) and state.active and state.token == before.token
    if set(state.blocked) == {node} and (node in before.blocked or has_same_claim):
        return state.after_fencing(node).resumed()
    if has_same_claim:
        return state.ended(f"{node} was lost, and has been fenced").resumed()
    return None
