"""Tells this node's controllers which of their resources are declared.

A controller asks for the *listing* of a class when it discovers. Some controllers only report the resources that are
listed, so a listing also has those that `on_change` acts on, and those that are still to be removed.
"""

import asyncio
import hashlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.components.management.declared.model.declaration import Declaration
from covey.components.management.declared.model.units import Units, with_units
from covey.components.management.declared.store.unit_record import UnitRecord
from covey.components.resources.change_roles import requires_admin
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.conformance import checked_key
from covey.controllers.schema.key_notation import ID_PATTERN, key_text, to_key_text
from covey.controllers.schema.queries import AssignedResource, AssignedResources
from covey.controllers.schema.values import from_text
from covey.errors import CoveyError, Retry

FIRST_LISTING_SECONDS = 1.0
"""How long a controller waits for the declarations at a join, since both are loaded at the same time."""


class _Inputs(NamedTuple):
    """The declarations of a class, and the keys that `on_change` and pending removals name."""

    declarations: list[Declaration]
    trigger_keys: list[str]
    operator_keys: set[str]
    """Those of `trigger_keys` that no admin has named."""


class _Listing(NamedTuple):
    """What a controller was told about a class, and what that was made from."""

    description: ClassDescription
    inputs: _Inputs
    result: AssignedResources


class ControllerView:
    """The last known assignment by class. `rediscover` is called for a class whose controller has an outdated one."""

    def __init__(self, rediscover: Callable[[str], None], units: UnitRecord) -> None:
        self.too_early: set[str] = set()
        """The classes whose controllers had to discover without the declarations."""
        self._rediscover = rediscover
        self._units = units
        self._declarations: Mapping[str, Declaration] = {}
        self._listings: dict[str, _Listing] = {}
        self._is_known = asyncio.Event()

    def update(self, declarations: Mapping[str, Declaration]) -> None:
        """Replace the declarations that this node enforces, and its tombstones.

        Each class whose controller has an outdated listing, or has had to do without one, is discovered again.
        """
        self._declarations = declarations
        self._is_known.set()
        outdated = {cls for cls, listing in self._listings.items() if listing.inputs != self._inputs(cls)}
        for cls in outdated | self.too_early:
            self._listings.pop(cls, None)
            self._rediscover(cls)
        self.too_early = set()

    async def listing(self, description: ClassDescription, known: str) -> AssignedResources:
        """Return the listing of a class, without its items if it has not changed. Raises CoveyError.

        `known` is the version of the listing that the controller already has.
        """
        cls = description.name
        await wait_for_event(self._is_known, FIRST_LISTING_SECONDS)
        if not self._is_known.is_set():
            self.too_early.add(cls)
            raise Retry("this node has not received the declarations yet")
        # A listing is kept until `update` drops it or the controller describes its class anew. The declarations may
        # change while the units are fetched, and the listing is then made again.
        while cls not in self._listings or self._listings[cls].description is not description:
            inputs = self._inputs(cls)
            # With `complete`, a unit that the registry lacks is stored there first.
            units = await self._units.fetch(description, [each.values for each in inputs.declarations], complete=True)
            if inputs == self._inputs(cls):
                self._listings[cls] = _Listing(description, inputs, _list_resources(description, inputs, units))
        result = self._listings[cls].result
        return AssignedResources(known) if result.version == known else result

    def _inputs(self, cls: str) -> _Inputs:
        """Collect what the listing of a class is made from."""
        declarations = []
        admin_keys: set[str] = set()
        operator_keys: set[str] = set()
        for _, declaration in sorted(self._declarations.items()):
            # An admin has confirmed the removal, or has applied the declaration.
            is_from_admin = declaration.tombstone.role >= Role.ADMIN if declaration.tombstone else declaration.approval
            keys = admin_keys if is_from_admin else operator_keys
            keys.update(trigger.key for trigger in declaration.on_change if trigger.cls == cls)
            if declaration.cls == cls and declaration.tombstone:
                # The resource must stay listed until it is removed, whoever has confirmed the removal.
                admin_keys.add(key_text(declaration.values))
                # The removal of a file's `Type: absent` has that value in `last_values`. Until it is carried out, the
                # controller is still told that the file is to be absent.
                if last_values := declaration.tombstone.last_values:
                    declarations.append(msgspec.structs.replace(declaration, values=declaration.values | last_values))
            elif declaration.cls == cls:
                declarations.append(declaration)
        return _Inputs(declarations, sorted(admin_keys | operator_keys), operator_keys - admin_keys)


def _list_resources(description: ClassDescription, inputs: _Inputs, units: Units) -> AssignedResources:
    """Return what a controller is told about a class. What does not fit is left out, and `cluster drift` reports it."""
    by_key: dict[bytes, AssignedResource] = {}
    for declaration in inputs.declarations:
        # The class requires an admin, and none has applied this declaration.
        if declaration.lacks_approval(description):
            continue
        with suppress(CoveyError):
            target = declaration.interpret_known(description, with_units(description, declaration.values, units))
            by_key.setdefault(msgspec.json.encode(target.key), AssignedResource(target.key, target.values))
    # A resource that is only named is listed without values. A declaration of the same key goes first.
    for text in inputs.trigger_keys:
        if text in inputs.operator_keys and requires_admin(description):
            continue  # Listing the resource would give operators its actions.
        with suppress(CoveyError, ValueError):
            key = parse_key(description, text)
            by_key.setdefault(msgspec.json.encode(key), AssignedResource(key, {}))
    items = list(by_key.values())
    return AssignedResources(hashlib.sha256(msgspec.json.encode(items)).hexdigest(), items)


def parse_key(description: ClassDescription, text: str) -> dict[str, Any]:
    """Turn the text by which `on_change` or a removal names a resource into the typed values of its key attributes.

    A controller needs these to report a resource that it has not discovered yet. The text is `VALUE,…` in the order of
    the class's key, or `NAME=VALUE,…` in any order. Raises ValueError if it does not have one value for each key
    attribute, and BadAttribute if a value is invalid.
    """
    # An empty text or a resource's id has no values to extract. It can only be compared with discovered resources.
    if not text or ID_PATTERN.fullmatch(text):
        raise ValueError("this can only name a resource that was discovered")
    full_text = to_key_text(description.name, text)  # This adds `.service` to a systemd unit's name without a suffix.
    # The split is limited, so that the last value may contain commas.
    words = full_text.split(",", len(description.key) - 1)
    values = {name: value for name, _, value in (word.strip().partition("=") for word in words)}
    is_named_form = all("=" in word for word in words) and values.keys() == set(description.key)
    if not is_named_form:
        values = dict(zip(description.key, words, strict=True))
    fields = [field for field in description.attributes if field.name in values]
    return checked_key(description, {field.name: from_text(values[field.name], field) for field in fields})
