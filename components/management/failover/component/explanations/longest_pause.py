"""Estimates the longest pause or partition of its node that a service survives, for `covey failover why`.

A *pause* here is a time in which the host does not run, as when a virtual machine is suspended. The *view* is the list
of the cluster's live members. A node that is silent for too long is removed from the view, and must rejoin before it
can renew a lease. The *owner* is the node that runs the service.

`state.paused` has another meaning: covey has been told to leave the service as it is.
"""

from collections.abc import Iterator
from typing import NamedTuple

from covey.components.management.failover.model.fencing import Target
from covey.components.management.failover.model.placement import Situation
from covey.components.records.failover import Definition
from msgspec.structs import replace

SHARE_LEFT_AT_RENEWAL = 0.75
"""The share of the time from a renewal to the guard's deadline that is left when the next renewal is due."""

REJOIN_SECONDS = 20.0
"""The allowance for a busy node to reconnect, restart its components, rejoin and renew."""

UNNOTICED_SECONDS = 3.0
"""A pause that leaves a node in the view at the default `liveness.interval`, so that it needs only to renew."""


class Limit(NamedTuple):
    """The longest pause that one setting allows. `cause` completes "limited by"."""

    seconds: float
    cause: str


def explain_longest_pause(situation: Situation, owner: Target) -> Iterator[str]:
    """Yield a sentence on the longest pause that the service survives, if it is running on `owner`."""
    status = situation.status(owner.node)
    if status is None or status.phase != "running":
        return
    if situation.state.paused or situation.held:
        return  # covey does not manage the service at present.
    limit = min(_limits(situation, owner))
    if limit.seconds:
        length = f"of up to about {max(1, int(limit.seconds))} s"
    else:
        length = "that is too short to remove it from the view"
    yield f"It survives a pause of {owner.node} {length}, limited by {limit.cause}."


def _limits(situation: Situation, owner: Target) -> Iterator[Limit]:
    """Yield each limit on the length of a pause. 0 seconds means that the node must not drop out of the view.

    Any service on the node (`owner.owned`) can set a limit, by getting the whole host reset or fenced. The node's fence
    devices (`owner.levels`) can too, unless there is a reason not to fence it (`owner.refusal`).
    """
    definition = _definition_in_force(situation)
    yield Limit(_longest_pause_within(_seconds_until_stop(definition)), "its `lease`")
    member = situation.members[owner.node]
    for service in owner.owned:
        if not service.state.paused:
            yield from _host_limits(service, has_watchdog=member.has_watchdog)
    may_be_fenced_by_device = bool(owner.levels) and not owner.refusal
    if may_be_fenced_by_device:
        yield from _device_limits(owner)


def _host_limits(service: Situation, *, has_watchdog: bool) -> Iterator[Limit]:
    """Yield the pauses after which this service gets its host reset or fenced, which ends all services there."""
    definition = _definition_in_force(service)
    if has_watchdog:
        yield Limit(definition.stop_timeout, f"the watchdog, which follows the `stop_timeout` of {service.name}")
    if service.can_fence(service.state.owner):
        # Fencing begins when the lease expires, which is `margin` seconds after the service should begin to stop.
        seconds_until_expiry = _seconds_until_stop(definition) + definition.margin
        seconds = _longest_pause_within(seconds_until_expiry)
        yield Limit(seconds, f"the `lease` of {service.name}, after which the node is fenced")


def _device_limits(owner: Target) -> Iterator[Limit]:
    """Yield the limit from automatic fencing, if every fence device of the first level has the setting `after`.

    A *level* is a group of devices that fence a node together, and the levels are tried in order. `after` is a delay:
    fencing begins once the node has been out of the view for the longest `after` of the first level.
    """
    names = owner.levels[0].devices
    delays = [(after, name) for name in names if (after := owner.devices[name].after) is not None]
    if len(delays) == len(names):
        longest_delay, name = max(delays)
        # The delay begins when the node drops out of the view, and the node must have rejoined by its end.
        # If the delay is too short for a rejoin, the node must not drop out at all, which a limit of 0 stands for.
        spare_seconds = longest_delay - REJOIN_SECONDS
        seconds = UNNOTICED_SECONDS + spare_seconds if spare_seconds > 0 else 0.0
        yield Limit(seconds, f"`after` of the fence device {name}")


def _definition_in_force(service: Situation) -> Definition:
    """Return the definition, but with the `lease` and `stop_timeout` that applied when the owner took the lock."""
    lease, stop_timeout = service.state.terms or service.definition.terms
    return replace(service.definition, lease=lease, stop_timeout=stop_timeout)


def _seconds_until_stop(definition: Definition) -> float:
    """Return the seconds from a renewal of the lease that is due, but missed, until the service begins to stop."""
    # The stop begins `margin` seconds before the lease expires.
    return SHARE_LEFT_AT_RENEWAL * (definition.ttl - definition.margin)


def _longest_pause_within(seconds: float) -> float:
    """Return the longest pause that lets a node renew its lease within `seconds` of the start of the pause.

    After a short pause, the node only has to renew. After a longer one, it first needs time to rejoin.
    """
    without_rejoin = min(seconds / 2, UNNOTICED_SECONDS)  # At least half of the time is left for the renewal.
    with_rejoin = seconds - REJOIN_SECONDS
    return max(without_rejoin, with_rejoin)
