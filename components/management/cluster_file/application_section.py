"""The `applications` section of the cluster file."""

import asyncio
import itertools
import os
from collections.abc import Iterable, Iterator
from typing import Annotated, Any

import msgspec
from covey.bus.messages import MAX_NAME_LENGTH, Role, topic_matches
from covey.bus.rpc.calls.fan_out import call_each, without_errors
from covey.bus.rpc.services.service import verb
from covey.bus.server.routing.names import RESERVED_PREFIXES, SERVICE_NAME
from covey.components.client.features import QUERY_TIMEOUT_SECONDS
from covey.components.dcm.lifecycle.watcher import Watcher
from covey.components.dcm.node.config_file import roles_by_uid
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.plugins.status import PluginList
from covey.components.interfaces import queue
from covey.components.interfaces.cluster_file import Change
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.liveness import call_liveness
from covey.components.records import failover
from covey.components.records.registry_keys import APPLICATIONS_PREFIX, LOCKS_PREFIX, USER_PREFIX, check_prefix
from covey.components.sections.plan import APPLICATIONS_SECTION
from covey.components.sections.section import Section, SectionDraft, SectionPlanner
from covey.config.fields.setting_marks import PUBLIC
from covey.config.loading.error_messages import validation_error
from covey.config.loading.findings import quoted
from covey.config.local_users import uids_of
from covey.errors import BadKey, CoveyError
from covey.plugins.discovery import RESERVED
from pydantic import AfterValidator, BaseModel, Field

MAX_APPLICATIONS = 200
MAX_LIST_ITEMS = 100

CATCH_UP_TIMEOUT_SECONDS = 10.0


def _overlap(first: str, second: str) -> bool:
    """Whether some name matches both patterns."""
    return topic_matches(first, second.removesuffix("*")) or topic_matches(second, first.removesuffix("*"))


def _validate_text(text: str) -> str:
    if not text or text != text.strip() or not text.isprintable() or len(text) > MAX_NAME_LENGTH:
        message = f"{quoted(text)} must be 1 to {MAX_NAME_LENGTH} printable characters, without surrounding spaces"
        raise validation_error("bad_value", message)
    return text


def _validate_prefix(text: str) -> str:
    example = f"for example {USER_PREFIX}shop/"
    if not text.startswith(USER_PREFIX):
        raise validation_error("bad_value", f"{quoted(text)} is not under {USER_PREFIX}", example)
    if "*" in text:
        raise validation_error("bad_value", f"{quoted(text)} must be a prefix, not a pattern", example)
    if _overlap(f"{text.removesuffix('/')}/*", f"{LOCKS_PREFIX}*"):
        message = f"{quoted(text)} reaches the locks under {LOCKS_PREFIX}"
        raise validation_error("bad_value", message, f"{example}; list locks by name, under `locks`")
    try:
        return check_prefix(text)
    except BadKey as error:
        raise validation_error("bad_value", error.message, error.hint) from None


def _validate_pattern(text: str) -> str:
    if "*" in text.removesuffix("*"):
        raise validation_error("bad_value", f"{quoted(text)} has a '*' before its end", "for example 'shop.*'")
    return text


def _validate_lock(text: str) -> str:
    if _overlap(text, f"{failover.LOCKS}*"):
        message = f"{quoted(text)} reaches the locks of failover services, '{failover.LOCKS}*'"
        raise validation_error("bad_value", message, "begin with the grant's name, as in 'shop.*'")
    return text


def _validate_service(text: str) -> str:
    if text != "*" and not SERVICE_NAME.match(text.removesuffix("*")):  # `check` explains why `*` is refused.
        hint = "use lowercase letters, digits and - _ . : and start with a letter"
        raise validation_error("bad_value", f"{quoted(text)} matches no valid service name", hint)
    return text


def _validate_queue(text: str) -> str:
    """Return `text` if it is a queue name, a prefix followed by `*`, or `*` alone. Otherwise raise an error."""
    try:
        if text != "*":
            msgspec.convert(text.removesuffix("*"), queue.QueueName)
    except msgspec.ValidationError:
        hint = "use up to 100 letters, digits and - _ . and start with a letter or digit"
        raise validation_error("bad_value", f"{quoted(text)} matches no valid queue name", hint) from None
    return text


_Text = Annotated[str, AfterValidator(_validate_text)]
_Prefix = Annotated[_Text, AfterValidator(_validate_prefix)]
_Pattern = Annotated[_Text, AfterValidator(_validate_pattern)]
_Lock = Annotated[_Pattern, AfterValidator(_validate_lock)]
_Service = Annotated[_Pattern, AfterValidator(_validate_service)]
_Queue = Annotated[_Pattern, AfterValidator(_validate_queue)]


def _list_field(description: str) -> Any:
    return Field(default=(), max_length=MAX_LIST_ITEMS, description=description)


class ApplicationEntry(BaseModel, extra="forbid", frozen=True):
    """A grant: what its users may do besides seeing status."""

    users: Annotated[tuple[_Text, ...], PUBLIC] = Field(
        min_length=1,
        max_length=MAX_LIST_ITEMS,
        description="Users and groups, which each node looks up on its own host.",
        examples=[["shop"]],
    )
    keys: Annotated[tuple[_Prefix, ...], PUBLIC] = _list_field(
        "Keys that they may read and write, with all keys below them, such as `/app/shop/`."
    )
    locks: Annotated[tuple[_Lock, ...], PUBLIC] = _list_field(
        "Locks that they may hold and read: names, or patterns such as `shop.*`."
    )
    services: Annotated[tuple[_Service, ...], PUBLIC] = _list_field(
        "Services that they may serve and call: names or patterns."
    )
    calls: Annotated[tuple[_Service, ...], PUBLIC] = _list_field(
        "Services that they may call but not serve: names or patterns."
    )
    topics: Annotated[tuple[_Pattern, ...], PUBLIC] = _list_field(
        "Topics that they may publish and subscribe to: names or patterns."
    )
    queues: Annotated[tuple[_Queue, ...], PUBLIC] = _list_field(
        "Queues whose jobs they may add, read, work on, retry and remove: names or patterns."
    )


class ApplicationSection(Section):
    """Validates and stores the entries."""

    name = APPLICATIONS_SECTION
    entry = ApplicationEntry
    prefix = APPLICATIONS_PREFIX
    omit_if_empty = True
    left_to_the_cluster = "the users, and the names that the plugins of the nodes reserve"

    def __init__(self, local_node: LocalNode, plugins: PluginList) -> None:
        self._local_node = local_node
        self._plugins = plugins

    async def check(self, draft: SectionDraft) -> None:
        """Check the new and the changed entries. Removing one is always possible."""
        changed = {name: draft.entries[name] for name in draft.changed if name in draft.entries}
        if not changed:
            return
        if len(draft.after) > MAX_APPLICATIONS:
            draft.error((), f"there would be {len(draft.after)} grants; the limit is {MAX_APPLICATIONS}")
            return
        _check_patterns(draft, changed, await self._component_names())
        user_warnings = await asyncio.to_thread(self._check_users, changed)
        for warning in (
            *user_warnings,
            *_warn_of_partial_segments(changed),
            *_warn_of_shared_services(draft.after, changed),
        ):
            draft.warn(warning)

    @classmethod
    def check_file(cls, draft: SectionDraft) -> None:
        """Check the patterns against the names of the core components."""
        _check_patterns(draft, draft.entries, ())
        for warning in _warn_of_partial_segments(draft.entries):
            draft.warn(warning)

    async def _component_names(self) -> set[str]:
        """Return the names of the components on any node that responds."""
        names = {plugin.name for plugin in self._plugins.components()}
        bus, nodes = self._local_node.bus, await _online_nodes(self._local_node)
        outcomes = await call_each(
            nodes, lambda node: call_dcm(bus, node=node, timeout=QUERY_TIMEOUT_SECONDS).contributions()
        )
        for components in without_errors(outcomes).values():
            names.update(component.name for component in components)
        return names

    def _check_users(self, entries: dict[str, ApplicationEntry]) -> list[str]:
        """Warn of the users for whom an entry has no effect on this node. Blocks."""
        privileged = {0, os.getuid(), *roles_by_uid(self._local_node.settings.config)}
        warnings = []
        for name, entry in entries.items():
            for user in entry.users:
                uids, subject = uids_of(user), f"the grant {name} lists {quoted(user)}"
                if uids is None:
                    warnings.append(f"{subject}, but {self._local_node.name} has no such user or group")
                elif uids & privileged:
                    warnings.append(f"{subject}, whose role on {self._local_node.name} is not limited by the grant")
        return warnings


def _check_patterns(draft: SectionDraft, entries: dict[str, ApplicationEntry], components: Iterable[str]) -> None:
    """Refuse the patterns that reach the services or topics of components."""
    names = sorted({*RESERVED, *components})
    reserved = [*names, *(f"{name}.*" for name in names), *(f"{prefix}*" for prefix in RESERVED_PREFIXES)]
    for name, entry in entries.items():
        for field in ("services", "calls", "topics"):
            for index, pattern in enumerate(getattr(entry, field)):
                if reached := next((other for other in reserved if _overlap(pattern, other)), None):
                    message = f"{quoted(pattern)} reaches '{reached}', which is reserved for covey's components"
                    draft.error((name, field, index), message, f"use a narrower pattern, such as '{name}.*'")


def _warn_of_partial_segments(entries: dict[str, ApplicationEntry]) -> Iterator[str]:
    for name, entry in entries.items():
        for prefix in entry.keys:
            if prefix.endswith(("-", "_", ".", ":")):
                yield f"{prefix} of the grant {name} does not cover {prefix}2: `keys` matches whole segments"


def _warn_of_shared_services(entries: dict[str, Any], changed: Iterable[str]) -> Iterator[str]:
    """Warn of the services that two grants allow serving, because either's users could receive the other's calls."""
    for name, other in sorted({tuple(sorted(pair)) for pair in itertools.product(changed, entries)}):
        pairs = itertools.product(entries[name].get("services", ()), entries[other].get("services", ()))
        if name != other and (shared := next((max(pair, key=len) for pair in pairs if _overlap(*pair)), None)):
            yield f"the grants {name} and {other} both allow serving '{shared}'; `calls` allows only calling it"


async def _online_nodes(local_node: LocalNode) -> list[int]:
    view = (await call_liveness(local_node.bus).status()).view
    return [member.number for member in view.members] if view else [local_node.require_replica().node.number]


class ApplicationPlanner(SectionPlanner):
    """Plans the section, and waits until the other nodes enforce it."""

    def __init__(self, local_node: LocalNode, plugins: PluginList, watcher: Watcher) -> None:
        super().__init__(ApplicationSection(local_node, plugins), local_node.bus)
        self._local_node = local_node
        self._watcher = watcher

    @verb(Role.COMPONENT)
    async def applications_catch_up(self) -> None:
        """Enforce the section `applications` that the registry has now."""
        await self._watcher.reread()

    async def applied(self, changes: list[Change]) -> list[str]:
        """Wait until the online nodes enforce the changes, and report those that may not."""

        online, nodes = await _online_nodes(self._local_node), self._local_node.nodes
        names = {number: nodes[number].name for number in online if number in nodes}
        outcomes = await call_each(
            names, lambda node: call_dcm(self._bus, node=node, timeout=CATCH_UP_TIMEOUT_SECONDS).applications_catch_up()
        )
        return [
            f"{names[number]} may still enforce the previous grants: {outcome.message}"
            for number, outcome in outcomes.items()
            if isinstance(outcome, CoveyError)
        ]
