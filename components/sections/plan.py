"""The request to the planner of a section, and the plan with which it responds. Pure: no I/O."""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Protocol

import msgspec
from covey.bus.messages import Role
from covey.components.interfaces.cluster_file import CancelledRemoval, Change, ContentSource, Effect, NodeChange
from covey.components.interfaces.registry import RegistryEntry
from covey.config.loading.findings import Finding
from covey.controllers.schema.key_notation import key_text, names_resource

from .owners import Owners, entry_path

FUNCTION = "section."
"""A component that offers the function `section.NAME` serves the section NAME."""

SERVICE = "dcm.section."
"""Prefix of the services that planners provide. The broker reserves it, since the DCM commits what they plan."""

BUILT_IN_SECTIONS = ("controllers", "networks", "subnets", "conditions", "responses", "resources")
"""The sections of core components. A plugin that was written before one of them existed may use its name."""

APPLICATIONS_SECTION = "applications"
"""A section of the DCM that gives way to a plugin's section of the same name."""

GUARDS = "/guards/"
"""A comparison cannot cover keys that do not exist yet, so writers of a section compare and rewrite a guard key."""

MAX_AUDITED_CHANGES = 100
"""Changes that an audit record names."""


class PlannedClass(msgspec.Struct, frozen=True):
    """A resource class as it will be once the file's controller settings and plugins are in effect.

    `description` has the form that the method `resources.class` returns. `nodes` names the nodes that are known to get
    the class, and `keys` has the keys of its resources, or is None if only a discovery can tell. `unreadable` says why
    a resource that a failover service uses could no longer be read.
    """

    description: dict[str, Any]
    nodes: tuple[str, ...] = ()
    keys: tuple[dict[str, Any], ...] | None = None
    unreadable: str = ""

    def has_key(self, text: str) -> bool | None:
        """Whether a resource will have this key, as users write it. None means unknown."""
        return None if self.keys is None else any(names_resource(text, "", key) for key in self.keys)

    def key_texts(self) -> list[str]:
        """Return the known keys as users write them."""
        return [key_text(key) for key in self.keys or ()]


class PlannedPlugin(msgspec.Struct, frozen=True):
    """The shipped plugin `name` as its `declaration` will have it on some `nodes`, with its classes' descriptions."""

    declaration: str
    name: str
    nodes: tuple[str, ...]
    has_controller: bool
    classes: list[dict[str, Any]]


class ClusterFile(msgspec.Struct, frozen=True):
    """A file to apply. With `prune`, its owner's objects that a section of the file omits are to be deleted.

    `role` is that of the caller. `classes` has the classes of the controllers whose settings or code the file changes,
    and `removed_classes` names those that they will no longer have. `binds_effects` means that the caller confirms
    interruptions, so the transaction must also compare what the effects depend on.
    """

    text: str
    name: str = ""
    prune: bool = False
    role: Role = Role.OPERATOR
    classes: dict[str, PlannedClass] = {}
    removed_classes: list[str] = []
    sources: dict[str, ContentSource] = {}
    """The files that the client has read, by their paths as written."""
    binds_effects: bool = False
    is_rollback: bool = False
    undefine: list[tuple[str, str, str]] = []
    """The class, key and node name of each resource whose removal the user has confirmed."""
    attempts: list[str] = []
    """The ids of the halted steps for which the user has confirmed another attempt."""
    version: int = 0
    """The version of the settings before this apply."""
    rollback_to: int | None = None
    """The version that a rollback applies."""
    is_repeated: bool = False
    """Whether the latest version is the same rollback, and has left resources that this one may remove."""
    has_untried_controllers: bool = False
    """Whether `classes` is unknown, because the caller may not try the file's controller settings, nor apply them."""
    changed_declarations: list[str] = []
    """The names of the entries of the section `resources` that the file creates, changes or deletes."""
    owner: str | None = None
    """The owner that the file names."""
    owners: Owners = {}
    """The owners of the stored entries."""
    restored_owners: Owners = {}
    """The owners in the version that a whole rollback applies."""
    take_over: bool = False
    """Whether the listed entries get the file's owner, or lose theirs, even if they belong to another."""
    is_single_command: bool = False
    """Whether a command for one section applies the file, such as `covey failover define`."""
    plugins: list[PlannedPlugin] = []
    """All shipped plugins after this apply, whether it changes them or not."""
    changed_controllers: list[str] = []
    """The names of the entries of the section `controllers` that the file creates, changes or deletes."""

    def changes_settings_of(self, cls: str) -> bool:
        """Whether a class's controller gets other settings, or loses the class. New code alone does not count."""
        if cls in self.removed_classes:
            return True
        shipping = {plugin.name for plugin in self.plugins if any(each["name"] == cls for each in plugin.classes)}
        return not shipping.isdisjoint(self.changed_controllers) if shipping else cls in self.classes

    @property
    def is_whole_rollback(self) -> bool:
        """Whether it restores the entries of all owners."""
        return self.is_rollback and self.owner is None

    @property
    def keeps_owners(self) -> bool:
        """Whether it may change any entry, which then keeps its owner."""
        return self.is_single_command and self.owner is None

    @property
    def may_reassign(self) -> bool:
        """Whether it can change the owner of an entry."""
        return self.owner is not None or self.take_over or self.is_rollback

    def owner_of(self, section: str, name: str) -> str | None:
        """Return the owner of a stored entry."""
        return self.owners.get(entry_path(section, name))

    def assign_owner(self, path: str, present: str | None) -> str | None:
        """Return the owner that an entry gets if the file lists it, given its `present` one."""
        if self.is_whole_rollback:
            return self.restored_owners.get(path)
        if self.take_over:
            return self.owner
        return present or self.owner

    def may_change(self, owner: str | None) -> bool:
        """Return whether it may change what belongs to this owner, by listing it."""
        return owner in (None, self.owner) or self.take_over or self.is_whole_rollback or self.keeps_owners

    def prunes(self, section: str, name: str) -> bool:
        """Return whether a stored entry is deleted if its section of the file omits it."""
        return self.prune and (self.is_whole_rollback or self.owner_of(section, name) == self.owner)


class OwnersUpdate(msgspec.Struct, frozen=True):
    """The owners that an apply was planned with, and those that it stores."""

    before: Owners = {}
    after: Owners = {}


def hidden_sections(offered_by: Mapping[str, str]) -> dict[str, str]:
    """Explain each plugin's section that a built-in one hides. `offered_by` maps functions to components."""
    return {
        name: f"the section '{name}' of the component {offered_by[FUNCTION + name]} is ignored, because covey has a "
        "section of that name"
        for name in BUILT_IN_SECTIONS
        if FUNCTION + name in offered_by
    }


class Plan(msgspec.Struct):
    """The part of a transaction that applies some sections, and the `role` that it requires.

    `kept` names, by section, the objects that the file omits and that are not deleted. `compare` maps keys to the
    revisions that they must still have, `put` maps keys to values, and `delete` lists keys. `classes` and
    `removed_classes` are passed on to the planners that plan later.
    """

    findings: list[Finding] = []
    warnings: list[str] = []
    changes: list[Change] = []
    kept: dict[str, list[str]] = {}
    listed: dict[str, list[str]] = {}
    """By section, the objects that the file has."""
    role: Role = Role.OPERATOR
    compare: dict[str, int] = {}
    put: dict[str, Any] = {}
    delete: list[str] = []
    node_changes: list[NodeChange] = []
    effects: list[Effect] = []
    cancelled_removals: list[CancelledRemoval] = []
    follow_up: list[str] = []
    """The sections whose planners are told of the apply even if they have no changes."""
    unfinished: dict[str, list[str]] = {}
    """As in `Applied`. A planner without changes is told of them, as changes without values."""
    classes: dict[str, PlannedClass] = {}
    removed_classes: list[str] = []
    contents: list[str] = []
    """The references of the staged contents that must be stored before the transaction."""
    privileged: list[str] = []
    """The changed sections of the merged plans that require more than the role of an operator."""
    has_untried_controllers: bool = False
    must_commit: bool = False
    """Whether the transaction is needed even if no setting changes."""
    admin_entries: list[str] = []
    """The paths of the stored entries that only an admin may change. It is used only if the file `may_reassign`."""
    owner: str | None = None
    """The owner that the file names. The DCM adds this and the following fields to the merged plan."""
    owners: OwnersUpdate = OwnersUpdate()
    reassignments: list[Change] = []
    """The entries of which only the owner changes. No planner is told of them."""

    @property
    def all_changes(self) -> list[Change]:
        """The changes as users see them."""
        return [*self.changes, *self.reassignments]

    def reserve_for_admin(self, section: str, names: Iterable[str]) -> None:
        """Add to `admin_entries`."""
        self.admin_entries += [entry_path(section, name) for name in names]

    def describe(
        self, section: str, before: Mapping[str, Any], after: Mapping[str, Any], listed: Collection[str] | None
    ) -> list[Change]:
        """Add and return the differences in a section. `listed` are the file's names, or None without the section."""
        changes = [
            Change(section, name, "update" if name in before else "create", before.get(name), entry)
            for name, entry in after.items()
            if name not in before or before[name] != entry
        ]
        changes += [Change(section, name, "delete", entry) for name, entry in before.items() if name not in after]
        self.changes += changes
        self.listed[section] = sorted(listed or ())
        if listed is not None and (omitted := sorted(after.keys() - set(listed))):
            self.kept[section] = omitted
        return changes

    def write(self, stored: Stored, after: Mapping[str, Any]) -> None:
        """Add the operations that turn the stored values into `after`."""
        for name in sorted(stored.values.keys() | after.keys()):
            if name not in after:
                self.delete.append(stored.prefix + name)
            elif name not in stored.values or stored.values[name] != after[name]:
                self.put[stored.prefix + name] = after[name]
            else:
                continue
            self.rely_on(stored, name)

    def rely_on(self, stored: Stored, name: str) -> None:
        """Require that an object stays as it was read."""
        self.compare[stored.prefix + name] = stored.revisions.get(name, 0)

    def guard(self, key: str, revision: int) -> None:
        """Require that a guard key is unchanged, and rewrite it if the plan writes anything."""
        self.compare[key] = revision
        if self.put or self.delete:
            self.put[key] = {}

    def merge(self, other: Plan) -> None:
        """Add another plan. If the two read a key at different revisions, the transaction will fail."""
        self.findings += other.findings
        self.warnings += other.warnings
        self.changes += other.changes
        self.node_changes += other.node_changes
        self.effects += other.effects
        self.cancelled_removals += other.cancelled_removals
        self.follow_up += other.follow_up
        self.kept |= other.kept
        self.listed |= other.listed
        self.unfinished |= other.unfinished
        if other.role > Role.OPERATOR:
            self.privileged += dict.fromkeys(change.section for change in other.changes)
        self.role = max(self.role, other.role)
        self.compare |= {key: min(revision, self.compare.get(key, revision)) for key, revision in other.compare.items()}
        self.put |= other.put
        self.delete += other.delete
        self.contents += other.contents
        self.admin_entries += other.admin_entries
        self.classes |= other.classes
        self.removed_classes += other.removed_classes
        self.has_untried_controllers |= other.has_untried_controllers
        self.must_commit |= other.must_commit

    def transaction(self) -> dict[str, Any]:
        """Return the arguments of `registry.txn`."""
        return {
            "compare": [{"key": key, "mod_revision": revision} for key, revision in self.compare.items()],
            "then": [
                *({"op": "delete", "key": key} for key in dict.fromkeys(self.delete)),
                *({"op": "put", "key": key, "value": value} for key, value in self.put.items()),
            ],
        }


class Stored:
    """The registry items under a prefix, by the rest of their keys."""

    def __init__(self, prefix: str, items: Iterable[RegistryEntry]) -> None:
        by_name = {item.key.removeprefix(prefix): item for item in items if item.key.startswith(prefix)}
        self.prefix = prefix
        self.values: dict[str, Any] = {name: item.value for name, item in by_name.items()}
        self.revisions: dict[str, int] = {name: item.mod_revision for name, item in by_name.items()}

    def updated(
        self, desired: Mapping[str, Any], listed: Collection[str] | None, file: ClusterFile, section: str
    ) -> dict[str, Any]:
        """Return the values with `desired` applied. `listed` are the file's names, or None without the section."""
        remaining = {
            name: value
            for name, value in self.values.items()
            if listed is None or name in listed or not file.prunes(section, name)
        }
        return remaining | dict(desired)


def changes_in(
    operations: Iterable[Mapping[str, Any]], section: str, prefix: str, decode: Callable[[Any], Any]
) -> list[Change]:
    """Return what registry operations do to the section that is stored under `prefix`. Any put counts as an update."""
    return [
        Change(section, name, "update", after=decode(operation["value"]))
        if operation["op"] == "put"
        else Change(section, name, "delete")
        for operation in operations
        if (name := operation["key"].removeprefix(prefix)) != operation["key"]
    ]


class Planner(Protocol):
    """The planner of one or more sections, as the DCM sees it."""

    @property
    def sections(self) -> tuple[str, ...]:
        """The names of its sections."""

    async def plan(self, file: ClusterFile) -> Plan:
        """Validate the sections and plan their changes, without writing."""

    async def applied(self, changes: list[Change]) -> list[str] | None:
        """Follow up on its committed changes. It may return warnings."""

    async def dump(self) -> dict[str, dict[str, Any]]:
        """Return the sections as they would be written."""
