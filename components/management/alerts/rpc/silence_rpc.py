"""RPC handlers for `covey condition silence`, `unsilence` and `silences`."""

import hashlib
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.bus.rpc.services.service import Request, verb
from covey.bus.rpc.services.withheld import WITHHELD, may_see_data
from covey.bus.text.timestamps import format_time
from covey.components.client.registry.listing import read_prefix
from covey.components.client.trusted_clock import TrustedClock
from covey.components.interfaces.conditions import SILENCES_PREFIX, Silence
from covey.components.interfaces.health import Finding
from covey.components.interfaces.registry import Comparison, Operation
from covey.components.management.alerts.silences import active_silences
from covey.components.policy.limits import check_limit
from covey.components.records.registry_keys import NODES_PREFIX
from covey.components.resources.model.health_classes import FAILOVER_SERVICE
from covey.errors import NotFound, Refused, UsageError

MAX_SILENCES = 200
MAX_SILENCE_DAYS = 30
MAX_TEXT_CHARACTERS = 200

LIMIT_HINT = "end some with `covey condition unsilence`"


class SilenceHandlers:
    """RPC methods for silences. The scope of one is its condition `name`, its node and a value of a resource's key."""

    _bus: Client
    _clock: TrustedClock
    _commit: Callable[..., Awaitable[None]]
    _require_definition: Callable[..., Awaitable[dict[str, Any]]]

    @verb(Role.OPERATOR)
    async def condition_silence(
        self,
        request: Request,
        *,
        seconds: float,
        reason: str,
        name: str | None = None,
        of_node: int | None = None,
        resource: str | None = None,
    ) -> Silence:
        """Hold back the starts and reminders of the matching alerts. This replaces a silence with the same scope."""
        key = _silence_key(name, of_node, resource)
        if not 0 < seconds <= timedelta(days=MAX_SILENCE_DAYS).total_seconds():
            raise UsageError(f"a silence must last between 0 s and {MAX_SILENCE_DAYS} days", "pass `--for 2h`")
        if not reason.strip() or len(reason) > MAX_TEXT_CHARACTERS:
            raise UsageError(f"the reason must have 1 to {MAX_TEXT_CHARACTERS} characters", "say what is being done")
        cls = (await self._require_definition(name)).get("class") if name is not None else None
        if cls == FAILOVER_SERVICE and of_node is not None:
            raise UsageError(f"the alerts of {name} concern a service, not a node", "pass `--resource SERVICE`")
        nodes = [node.value["number"] for node in await read_prefix(self._bus, NODES_PREFIX)]
        if of_node not in (None, *nodes):
            raise NotFound(f"there is no node {of_node}", "`covey node ls` lists them")
        await self._clock.wait_until_checked()
        now = self._clock.now()
        until = format_time(now + timedelta(seconds=seconds))
        silence = Silence(name, of_node, resource, reason, format_time(now), until)
        others = [item for item in await read_prefix(self._bus, SILENCES_PREFIX) if item.key != key]
        expired = [item for item in others if not active_silences([item.value], silence.since)]
        if len(others) - len(expired) >= MAX_SILENCES:
            raise Refused(f"there are already {MAX_SILENCES} silences", LIMIT_HINT)
        value = msgspec.to_builtins(silence)
        then = [Operation("put", key, value), *(Operation("delete", item.key) for item in expired)]
        compare = [Comparison(item.key, item.mod_revision) for item in expired]
        await self._commit(request, "condition_silence", then, value, compare, "a silence")
        return silence

    @verb(Role.OPERATOR)
    async def condition_unsilence(
        self, request: Request, *, name: str | None = None, of_node: int | None = None, resource: str | None = None
    ) -> Silence:
        """End the silence with exactly this scope, and return it. The alerts that still fire are sent."""
        key = _silence_key(name, of_node, resource)
        for silence in await self.condition_silences(request):
            if (silence.condition, silence.node, silence.resource) == (name, of_node, resource):
                await self._commit(
                    request, "condition_unsilence", [Operation("delete", key)], msgspec.to_builtins(silence)
                )
                return silence
        raise NotFound("no silence has exactly this condition, node and resource", "see `covey condition silences`")

    @verb(Role.LOOK, read_only=True)
    async def condition_silences(self, request: Request) -> list[Silence]:
        """List the silences that have not expired, the first to end first. Their reasons need the role operator."""
        silences = await read_silences(self._bus, self._clock)
        if may_see_data(request):
            return silences
        return [msgspec.structs.replace(each, reason=WITHHELD) for each in silences]


async def read_silences(bus: Client, clock: TrustedClock) -> list[Silence]:
    """Return the silences that have not expired."""
    return active_silences([item.value for item in await read_prefix(bus, SILENCES_PREFIX)], format_time(clock.now()))


async def silence_findings(bus: Client, clock: TrustedClock) -> list[Finding]:
    """Return a warning for `covey doctor` if the number of silences is near its limit."""
    return check_limit("silences", len(await read_silences(bus, clock)), MAX_SILENCES, LIMIT_HINT)


def _silence_key(name: str | None, node: int | None, resource: str | None) -> str:
    if (name, node, resource) == (None, None, None):
        raise UsageError("a silence needs a condition, a node or a resource", "pass NAME, --node or --resource")
    if any(text is not None and not 0 < len(text) <= MAX_TEXT_CHARACTERS for text in (name, resource)):
        raise UsageError(f"a condition or resource must have 1 to {MAX_TEXT_CHARACTERS} characters", "check the name")
    return SILENCES_PREFIX + hashlib.blake2b(msgspec.json.encode((name, node, resource)), digest_size=8).hexdigest()
