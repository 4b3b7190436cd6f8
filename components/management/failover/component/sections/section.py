"""The `failover` section of `covey cluster apply`, checked against the cluster's nodes and classes."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import covey
import msgspec
from covey.components.interfaces.resources import call_resources
from covey.components.management.failover.component.commands.effects import predict, with_unmet
from covey.components.management.failover.component.explanations.explain import (
    describe_no_match,
    majority_hint,
    new_terms_hint,
    old_terms,
)
from covey.components.management.failover.component.running.hazards import missing_check
from covey.components.management.failover.component.shared_state.mirror import UNDEFINED, Mirror
from covey.components.management.failover.interface import Inspection, describe_loss
from covey.components.management.failover.model.messages import HISTORY, RECOVERIES, Hazard
from covey.components.management.failover.model.resources import is_agent
from covey.components.management.failover.model.settings import compare_settings
from covey.components.policy.resource_states import is_unit, state_attribute
from covey.components.records.failover import SERVICES, STATES, Definition, ResourceRef

from .definition import MAX_SERVICES, ServiceEntry, as_file_entry, lease_fits, shortest_lease
from .device_section import FencingSection
from .expressions import find_misspelling
from .inspection import inspect_nodes
from .protection import ProtectionCheck, fenceable_nodes
from .requirements import read_requirement, suggest_requirement
from .trial_checks import Trial, try_new_checks

Path = Sequence[str | int]

_CREDENTIAL_ARGUMENT = re.compile(
    r"(^| )(-[a-zA-Z]*u ?|--user[ =])[^\s:]+:[^\s/]|--password \S|(?i:authorization: *\w+ \w)"
)
"""The ways to pass a password to curl or wget besides a URL."""


class FailoverSection(covey.Section):
    """Validates and stores definitions."""

    name = "failover"
    entry = ServiceEntry
    prefix = SERVICES
    left_to_the_cluster = "the names of nodes, the keys that a discovery finds, fencing, and what the hosts need"

    def __init__(self, bus: covey.Connection) -> None:
        self._bus = bus
        self._resources = call_resources(bus)
        self.fencing = FencingSection(bus, services=self)

    def encode(self, entry: ServiceEntry) -> Any:
        # The round trip through JSON makes the value compare equal to one that was read from the registry.
        return msgspec.json.decode(msgspec.json.encode(entry.definition()))

    def decode(self, value: Any) -> Any:
        return as_file_entry(value)

    async def check(self, draft: covey.SectionDraft) -> None:
        """Check the changed services. Unchanged ones pass, so that a dump applies while a class is unavailable."""
        if len(draft.after) > MAX_SERVICES:
            draft.error((), f"there would be {len(draft.after)} services; the limit is {MAX_SERVICES}")
            return
        if not draft.changed:
            return
        mirror = await Mirror(self._bus).load()
        _retire(draft, mirror, draft.before.keys() - draft.after.keys())
        changed = [name for name in draft.changed if name in draft.entries]
        if not changed:
            await self._announce_effects(draft, mirror, {}, ())
            return
        definitions = {name: msgspec.convert(value, Definition) for name, value in draft.after.items()}
        classes = [entry.cls for entry in (await self._resources.classes()).items]
        classes += draft.classes
        owners = {ref.identity: name for name in definitions.keys() - changed for ref in definitions[name].resources}
        await mirror.load_cluster()
        inspections: dict[str, Inspection | None] = {}
        failed_trials: Collection[Trial] = ()
        if draft.role < self.role:  # The nodes look for the units that the file names, and run its checks.
            draft.warn("the services were not checked on the nodes, which needs the role admin")
        else:
            new = {name: definitions[name] for name in changed}
            inspections = await inspect_nodes(self._bus, mirror, new)
            responding = [node for node, each in inspections.items() if each and each.takes_part]
            failed_trials = await try_new_checks(self._bus, draft, mirror, new, responding)
        await self._announce_effects(draft, mirror, inspections, failed_trials)
        fenceable = fenceable_nodes(await draft.values_after(self.fencing, self._bus))
        protection = ProtectionCheck(self._bus, draft, mirror, fenceable, inspections)
        node_names = [*mirror.nodes, *await draft.former_node_names(self._bus, mirror.nodes)]
        for name in changed:
            definition = definitions[name]
            _check_settings(draft, name, definition, node_names)
            _check_nodes(draft, name, definition, mirror, inspections, fenceable)
            await protection.check((name,), name, definition)
            if name in mirror.definitions and mirror.definitions[name].replicated != definition.replicated:
                message = "the replicated resource of a service cannot be added, removed or replaced"
                draft.error((name,), message, f"run `covey failover undefine {name}` first, which keeps the data")
            if note := old_terms(replace(mirror.situation(name), definition=definition)):
                draft.warn(f"{note}; {new_terms_hint(name)}")
            if suggestion := await suggest_requirement(self._bus, name, definition):
                draft.warn(suggestion)
            for path, ref, managed in _list_uses(draft, name, owners):
                if managed and (former := _service_on_silent_node(mirror, name, ref)):
                    message = f"{ref} may still be active as part of the service {former}"
                    draft.error(path, message, f"see `covey failover why {former}`")
                else:
                    await self._check_resource(draft, path, ref, classes, managed=managed)

    @classmethod
    def check_file(cls, draft: covey.SectionDraft) -> None:
        """Check the services against each other, and against the classes that are known without a cluster."""
        owners: dict[tuple[str, str], str] = {}
        for name, entry in draft.entries.items():
            _check_settings(draft, name, entry.definition(), list(entry.nodes))
            for path, ref, managed in _list_uses(draft, name, owners):
                if planned := draft.classes.get(ref.cls):
                    _check_against_class(draft, path, ref, planned.description, managed=managed)
                else:
                    draft.unverified((*path, "class"), f"the class '{ref.cls}'", _suggestion(ref.cls, [*draft.classes]))

    async def _announce_effects(
        self,
        draft: covey.SectionDraft,
        mirror: Mirror,
        inspections: Mapping[str, Inspection | None],
        failed_trials: Collection[Trial],
    ) -> None:
        """Say which services will stop, restart, move or start."""
        for name in draft.changed:
            definition = msgspec.convert(draft.after[name], Definition) if name in draft.after else UNDEFINED
            formers = {other for ref in definition.resources for other in mirror.users(ref)} - {name}
            current = mirror.situation(name)
            planned = replace(current, definition=definition, formers=tuple(formers))
            doubt = failure = ""
            for ref in set(definition.requires).difference(current.definition.requires) if current.holder else ():
                names = (await mirror.load_cluster()).node_names()
                met = {names.get(node): each for node, each in (await read_requirement(self._bus, ref)).items()}
                unmet = [node for node in planned.members if not met.get(node)]
                if unread := [node for node in unmet if node not in met and planned.allows(node)]:
                    doubt = f"{ref} could not be read on {', '.join(sorted(unread))}"
                unmet += [
                    node
                    for node, each in inspections.items()
                    if each and missing_check(ref) in each.hazards.get(name, ())
                ]
                if failing := [node for node in sorted(planned.members) if Trial(name, ref, node) in failed_trials]:
                    failure = f"the new check of {ref} fails on {', '.join(failing)}"
                planned = with_unmet(planned, unmet + failing, ref)
            for each in predict(current, planned):
                draft.effect(
                    name,
                    each.node,
                    each.action,
                    certain=each.certain and not doubt,
                    note=", and ".join(filter(None, [each.note, failure, doubt])),
                    to=each.to,
                    is_hazard=each.is_hazard,
                )
            for comparison in mirror.unchanged(name):
                draft.effects_require(**comparison)

    async def _check_resource(
        self, draft: covey.SectionDraft, path: Path, ref: ResourceRef, classes: Sequence[str], *, managed: bool
    ) -> None:
        if ref.cls not in classes:
            draft.missing((*path, "class"), f"no node has a class '{ref.cls}'", _suggestion(ref.cls, classes))
            return
        planned = draft.classes.get(ref.cls)
        described = planned.description if planned else msgspec.to_builtins(await self._resources.class_(cls=ref.cls))
        _check_against_class(draft, path, ref, described, managed=managed)
        if planned is None and not await draft.declares(described, ref.key):
            await self._check_key(draft, path, ref, ref.stop if managed and not ref.replicated else "")

    async def _check_key(self, draft: covey.SectionDraft, path: Path, ref: ResourceRef, action: str) -> None:
        if is_unit(ref):  # disabled units are not listed
            return
        try:
            await self._resources.deadline(cls=ref.cls, key=ref.key, action=action)
        except covey.ResourceNotFound as error:
            draft.missing((*path, "key"), error.message, error.hint)
        except covey.Ambiguous:
            pass  # several nodes have it


def _list_uses(
    draft: covey.SectionDraft, name: str, owners: dict[tuple[str, str], str]
) -> Iterator[tuple[Path, ResourceRef, bool]]:
    """Yield a service's resources and whether it manages them. Refuse those that have `owners`, and add the others."""
    service = draft.entries[name]
    uses: list[tuple[Path, ResourceRef, bool]] = [
        ((name, "resources", index), entry.ref(), entry.check_only) for index, entry in enumerate(service.resources)
    ]
    if replicated := service.definition().replicated:
        uses.insert(0, ((name, "replicated"), replicated, False))
    for path, ref, check_only in uses:
        if check_only:
            yield path, ref, False
        elif ref.identity in owners:
            draft.error(path, f"{ref} already belongs to the service {owners[ref.identity]}")
        else:
            owners[ref.identity] = name
            yield path, ref, True
    for index, ref in enumerate(service.definition().requires):
        yield (name, "requires", index), ref, False


def _check_against_class(
    draft: covey.SectionDraft, path: Path, ref: ResourceRef, described: Mapping[str, Any], *, managed: bool
) -> None:
    if described.get("cluster_scoped"):
        message = f"{ref.cls} has `scope: cluster`, so its resources are on no node that a service could run on"
        draft.error((*path, "class"), message, "declare the resource under `resources` instead")
        return
    if managed and not ref.replicated:
        _check_actions(draft, path, ref, described)
    expression = "when" if path[1] == "requires" else "running"
    if ref.replicated:
        _check_replication(draft, path, ref, described.get("replication"))
    elif ref.running:
        _check_expression(draft, (*path, expression), ref, described)
    elif not state_attribute(described):
        hint = f"add `{expression}:` with an expression that tells if it runs"
        if managed:
            draft.warn(f"{ref} is neither probed nor monitored, and its stop cannot be verified: {hint}")
        else:
            draft.error(path, f"nothing tells whether {ref} runs", hint)
    if (planned := draft.classes.get(ref.cls)) and planned.has_key(ref.key) is False:
        message = f"the section `controllers` has no {ref.cls} '{ref.key}'"
        draft.error((*path, "key"), message, _suggestion(ref.key, planned.key_texts()))


def _check_replication(draft: covey.SectionDraft, path: Path, ref: ResourceRef, mode: str | None) -> None:
    name = str(path[0])
    definition = draft.entries[name].definition()
    if definition.selector:  # That is refused, and the number of nodes is unknown.
        return
    copies = definition.min_copies
    count = len(definition.nodes)
    if not mode:
        draft.error((*path, "class"), f"the class {ref.cls} cannot be replicated", "list it under `resources`")
    elif mode == "asynchronous" and definition.copies:
        draft.error((*path, "copies"), f"{ref.cls} replicates asynchronously, so writes cannot wait for copies")
    elif mode == "asynchronous":
        draft.warn(describe_loss(name, definition.max_lag))
    elif copies > count > 0:
        draft.error((*path, "copies"), f"{copies} copies need more than the {count} `nodes`")
    elif copies == count > 1:
        draft.warn(f"writes to {name} wait while any of its nodes is down, because `copies` equals their number")
    elif copies > 1 and name not in draft.before:
        draft.warn(f"writes to {name} wait until it has {copies} copies; to avoid that, begin with `copies: 1`")


def _retire(draft: covey.SectionDraft, mirror: Mirror, names: Iterable[str]) -> None:
    """Delete the states of deleted services, except for the knowledge that one may still run."""
    for name in names:
        for comparison in mirror.unchanged(name):
            draft.require(**comparison)
        if retained := mirror.situation(name).state.retired():
            draft.put(STATES + name, msgspec.to_builtins(retained))
        else:
            draft.delete(STATES + name)
        draft.delete(HISTORY + name)
        draft.delete(RECOVERIES + name)


def _service_on_silent_node(mirror: Mirror, name: str, ref: ResourceRef) -> str:
    """Return another service that may have a resource active on a node that does not report, or "".

    Safety does not depend on this check: the new service would wait, but possibly for ever.
    """
    for other in mirror.users(ref):
        state = mirror.states[other]
        if other != name and {*state.blocked, *([state.owner] if state.active else [])} - mirror.members.keys():
            return other
    return ""


def _suggestion(word: str, known: Sequence[str]) -> str:
    match = covey.closest_match(word, known)
    return f"did you mean {match}?" if match else f"available: {', '.join(sorted(known)[:20]) or 'none'}"


def _check_settings(draft: covey.SectionDraft, name: str, definition: Definition, nodes: Sequence[str]) -> None:
    if definition.selector and definition.replicated:
        message = "a replicated service needs the names of its nodes, so that a label cannot add or drop a copy"
        draft.error((name, "nodes"), message, "list them, as in `nodes: [n1, n2, n3]`")
    for index, node in enumerate(() if definition.selector else definition.nodes):
        if node not in nodes:
            draft.error((name, "nodes", index), f"there is no node named '{node}'", _suggestion(node, nodes))
        elif node in definition.nodes[:index]:
            draft.error((name, "nodes", index), f"the node {node} is listed twice")
    if not definition.resources and not definition.checks:
        draft.error((name,), "there is nothing to run", "add `resources` or `replicated`")
    elif not definition.resources:
        draft.error((name, "resources"), "all resources are only checked, so there is nothing to run")
    if not lease_fits(definition):
        draft.error(
            (name, "lease"),
            f"a stop time of {definition.stop_timeout:g}s does not fit in a lease of {definition.ttl:g}s",
            f"use a lease of at least {shortest_lease(definition)}s, or a shorter stop_timeout",
        )
    _check_credentials(draft, name, definition)


def _check_credentials(draft: covey.SectionDraft, name: str, definition: Definition) -> None:
    """Warn of a password in a command, without repeating it."""
    commands = [(f"the check of {ref}", ref.check) for ref in definition.requires]
    commands.append(("the fence command", definition.fence or ()))
    for subject, words in commands:
        line = " ".join(words)
        if covey.is_literal_secret("command", line) or _CREDENTIAL_ARGUMENT.search(line):
            draft.warn(
                f"{name}: {subject} has a password, which every operator can read; keep it in a file that only the "
                "daemon's user can read, as in `[curl, -fsS, --netrc-file, /etc/covey/netrc, URL]`, or in a script"
            )


def _check_actions(draft: covey.SectionDraft, path: Path, ref: ResourceRef, described: Mapping[str, Any]) -> None:
    actions = {action["name"]: action for action in described.get("actions", ())}
    for field, action in (("start", ref.start), ("stop", ref.stop)):
        if action not in actions:
            hint = f"name the action with `{field}:`; {_suggestion(action, list(actions))}"
            draft.error(path, f"the class {ref.cls} has no action {action}", hint)
            continue
        arguments = actions[action].get("arguments", ())
        if required := [each["name"] for each in arguments if not (each.get("has_default") or each.get("optional"))]:
            draft.error(path, f"{ref.cls}.{action} needs the argument {required[0]}, and failover passes none")
    if is_agent(ref) and ref.start == "Promote":
        message = "a promotion as a start action could choose a replica that lacks writes"
        draft.error(path, message, "use `replicated`, with a class that supports it")
    if ref.start == ref.stop:
        draft.error(path, f"{ref.start} cannot be both the start and the stop action")


def _check_expression(draft: covey.SectionDraft, path: Path, ref: ResourceRef, described: Mapping[str, Any]) -> None:
    try:
        covey.resource_test(described, ref.running)
    except covey.BadExpression as error:
        draft.error(path, error.details.get("said", error.message), error.hint)
        return
    if misspelling := find_misspelling(ref, described):
        message, hint, certain = misspelling
        if certain:
            draft.error(path, message, hint)
        else:
            draft.warn(f"{ref}: {message}; {hint}")


def _check_nodes(
    draft: covey.SectionDraft,
    name: str,
    definition: Definition,
    mirror: Mirror,
    inspections: Mapping[str, Inspection | None],
    fenceable: Collection[str],
) -> None:
    """Report what the nodes have found, once for all nodes that agree.

    The `fenceable` nodes may get their device from the same file, and so not know of it yet.
    """
    nodes_by_hazard: dict[Hazard, list[str]] = {}
    planned = replace(mirror.situation(name), definition=definition)
    candidates = [node for node in planned.allowed_nodes(inspections) if node in inspections]
    digests = {node: each.digests.get(name, {}) for node, each in inspections.items() if each}
    reference = next((node for node in candidates if digests.get(node)), "")
    for node, inspection in inspections.items():
        if inspection is None:
            hazards = [Hazard("takeover", "nothing was checked, since the node does not respond")]
        else:
            hazards = list(inspection.hazards.get(name, ()))
            for optional in (False, True):
                hazards += compare_settings(digests[node], digests.get(reference, {}), reference, optional=optional)
        for hazard in hazards:
            if hazard.kind == "unprotected" and node in fenceable:
                continue
            if node in candidates or hazard.kind in ("unsafe", "invalid"):
                nodes_by_hazard.setdefault(hazard, []).append(node)
    # A stored service must stay open to other edits and to rollbacks, which may be needed in an emergency.
    has_new_resources = definition.resources != mirror.situation(name).definition.resources and not draft.is_rollback
    for hazard, nodes in nodes_by_hazard.items():
        if hazard.kind == "invalid" and has_new_resources:
            draft.error((name, "resources"), f"on {', '.join(nodes)}, {hazard.message}", hazard.hint)
        else:
            draft.warn("; ".join(filter(None, [f"{name} on {', '.join(nodes)}: {hazard.message}", hazard.hint])))
    if note := describe_no_match(planned):
        draft.warn(f"{name} runs nowhere, because {note}")
    essential = [node for node in candidates if node in (mirror.essential or ())]
    if essential and len(candidates) > 1:
        message = f"no node can take over {name} if {' or '.join(essential)} is lost"
        draft.warn(f"{message}, because the registry would lose its majority; {majority_hint(mirror.absent_servers)}")
