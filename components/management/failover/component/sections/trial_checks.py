"""Runs the `check` of each new requirement on the nodes before an apply, since a wrong one stops the service."""

import asyncio
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import PurePosixPath
from typing import Any, NamedTuple

import covey
from covey.components.management.failover.component.shared_state.mirror import UNDEFINED, Mirror
from covey.components.management.failover.host.check_command import CHECK_TIMEOUT_SECONDS
from covey.components.management.failover.interface import call_failover
from covey.components.records.failover import Definition, ResourceRef

TRIAL_TIMEOUT_SECONDS = 2 * CHECK_TIMEOUT_SECONDS
"""How long a node may take to run the new checks."""


class Trial(NamedTuple):
    """A requirement of a service, on one node."""

    service: str
    ref: ResourceRef
    node: str


async def try_new_checks(
    bus: covey.Connection,
    draft: covey.SectionDraft,
    mirror: Mirror,
    definitions: Mapping[str, Definition],
    nodes: Collection[str],
) -> set[Trial]:
    """Run the new checks on those of `nodes` that may run their services. Warn of the failed trials, and return them.

    This runs programs that the file names, so the caller must be an admin.
    """
    trials = await _list_trials(draft, mirror, definitions, nodes)

    async def try_on(node: str) -> dict[Trial, str]:
        own = [trial for trial in trials if trial.node == node]
        commands = list(dict.fromkeys(trial.ref.check for trial in own))
        failover = call_failover(bus, node=mirror.nodes[node].number, timeout=TRIAL_TIMEOUT_SECONDS)
        try:
            results = await failover.try_checks(commands=[list(words) for words in commands])
        except covey.CoveyError as error:
            return dict.fromkeys(own, f"its check could not be run: {error.message}")
        problems = dict(zip(commands, results, strict=True))
        return {trial: problems[trial.ref.check] for trial in own if problems[trial.ref.check]}

    failed: dict[Trial, str] = {}
    for problems in await asyncio.gather(*map(try_on, sorted({trial.node for trial in trials}))):
        failed |= problems
    _warn_of_failures(draft, failed)
    return set(failed)


async def _list_trials(
    draft: covey.SectionDraft, mirror: Mirror, definitions: Mapping[str, Definition], nodes: Collection[str]
) -> list[Trial]:
    trials = []
    for name, definition in definitions.items():
        present = mirror.definitions.get(name, UNDEFINED).requires
        candidates = list(filter(replace(mirror.situation(name), definition=definition).allows, nodes))
        for ref in definition.requires:
            if not ref.check or ref in present:
                continue
            declarations = await draft.changed_declarations()
            if related := [each for each, entry in declarations.items() if _may_affect_check(entry, ref)]:
                draft.warn(
                    f"{name}: the new check of {ref} was not run, because the declaration {related[0]} may change its "
                    "result; the check applies at once, so it is safer to apply that declaration first"
                )
            else:
                trials += [Trial(name, ref, node) for node in candidates]
    return trials


def _may_affect_check(declaration: Mapping[str, Any], ref: ResourceRef) -> bool:
    """Whether a declaration is of the required resource, acts on it, or is of a file that the check names."""
    if any(ResourceRef(each["class"], each["key"]).identity == ref.identity for each in declaration["on_change"]):
        return True
    cls = declaration["class"]
    values = declaration["values"]
    if any(ResourceRef(cls, str(value)).identity == ref.identity for value in values.values()):
        return True
    # A check may name the file by a URL, so only the last part of the path is compared.
    names = {PurePosixPath(part).name for word in ref.check for part in word.split() if "/" in part}
    return cls == "File" and PurePosixPath(str(values.get("Path"))).name in names


def _warn_of_failures(draft: covey.SectionDraft, failed: Mapping[Trial, str]) -> None:
    """Warn once for each requirement, with the problem of the first node."""
    by_requirement: dict[tuple[str, ResourceRef], list[Trial]] = {}
    for trial in failed:
        by_requirement.setdefault((trial.service, trial.ref), []).append(trial)
    for (name, ref), trials in by_requirement.items():
        nodes = ", ".join(trial.node for trial in trials)
        draft.warn(f"{name} cannot run on {nodes} with the new requirement on {ref}: {failed[trials[0]]}")
