"""A registry in memory, with the real plans and rollouts on it. A plan begins after the file's checks."""

import asyncio
import itertools
from types import SimpleNamespace
from typing import Any, NamedTuple

import msgspec
from covey.bus.messages import Role
from covey.components.interfaces.rollouts import FAILED_STATES
from covey.components.management.declared.apply import (
    halted_plan,
    node_preview,
    planner,
    removal_plan,
    review,
    rollout_plan,
)
from covey.components.management.declared.apply.context import Apply
from covey.components.management.declared.apply.parsing import as_declarations
from covey.components.management.declared.model.actors import actor_number, assign_to_actors
from covey.components.management.declared.model.declaration import GUARD_KEY, SECTION
from covey.components.management.declared.model.halts import read_verdicts
from covey.components.management.declared.model.removals import Removals
from covey.components.management.declared.model.selectors import list_unmatched
from covey.components.management.declared.rollouts import succession, turns
from covey.components.management.declared.rollouts.state import Progress, Rollout
from covey.components.management.declared.rollouts.status import describe_rollout
from covey.components.management.declared.rollouts.stored import CHANGES_KEY, PROGRESS_KEY, encode_rollout
from covey.components.management.declared.store import halts, removals
from covey.components.management.declared.store.leftovers import LEFTOVERS_KEY
from covey.components.operations.removals import resources_to_undefine
from covey.components.records.hold import REMOVALS_KEY, VERDICTS_KEY
from covey.components.records.registry_keys import NODES_PREFIX
from covey.components.resources.messages import APPLIED_PREFIX
from covey.components.sections import service, versions
from covey.components.sections.owners import entry_path
from covey.components.sections.plan import ClusterFile, Plan, Stored
from covey.errors import ResourceNotFound
from msgspec.structs import replace

from support.declared.removals.node import HORIZON_SECONDS, do_nothing


class Item(NamedTuple):
    """An entry of the registry."""

    key: str
    value: Any
    mod_revision: int = 1

    def value_as(self, _):
        return SimpleNamespace(**self.value)


def _identify(declaration):
    return declaration.cls, declaration.values["Path"]


def connect_plans(monkeypatch):
    """Send the calls that a plan makes over the bus to its `Cluster`."""

    async def call_at_once(function, *arguments):
        return function(*arguments)

    async def find_none(*_):
        return set()

    monkeypatch.setattr(asyncio, "to_thread", call_at_once)
    for module in (service, removal_plan, halted_plan, halts):
        monkeypatch.setattr(module, "read_prefix", Cluster.read_prefix)
    monkeypatch.setattr(removal_plan, "find_in_flight", find_none)  # That only changes the wording of a warning.
    monkeypatch.setattr(node_preview, "call_peer", lambda cluster, node, **_: cluster.by_number[node])
    monkeypatch.setattr(planner, "plan_rollout", lambda apply, *arguments: apply.bus.plan_rollout(apply, *arguments))
    monkeypatch.setattr(halted_plan, "fetch_actors", Cluster.fetch_actors)
    monkeypatch.setattr(removals, "find_in_flight", find_none)
    monkeypatch.setattr(removals, "note_skipped", do_nothing)
    for module in (halts, removals):
        monkeypatch.setattr(module, "call_registry", lambda cluster: cluster)


class Cluster:
    """It also stands in for the bus, the table of classes, the directory of actors and the driver of rollouts."""

    is_held = False

    def __init__(self, hosts, clock, classes):
        self.hosts = hosts
        self.by_number = {host.number: host for host in hosts}
        self.entries = {}
        self.owners = {}
        self.version = 0
        self.table = self
        self.on_complete = lambda: None
        self._clock = clock
        self._classes = classes
        self._nodes = [host for host in hosts if not host.is_actor]
        self._actors = {cls: each.controller for cls, each in classes.items() if each.cluster_scoped}
        self._registry = {}
        self._history = {}
        self._removals = Removals()
        self._rollout = Rollout({}, {}, Progress())
        self._listed = None
        self._standstill = None
        """The last inputs with which the rollout did not move on. Remembering them saves time."""
        self._rollout_numbers = itertools.count(1)
        self._planner = planner.Planner(self, self, None, self, self)

    @property
    def online(self):
        return [host for host in self.hosts if host.is_online]

    @property
    def is_halted(self):
        return self._rollout.progress.state == "halted"

    @property
    def changed_classes(self):
        """The classes that the completed rollout has changed."""
        return {each.cls for name, each in self._rollout.wanted.items() if name in self._rollout.progress.completed}

    def is_removing(self, cls, key):
        return any(item.resource == (cls, key) for item in self._removals.items)

    def withholds(self, host):
        """Return whether the rollout has yet to bring some change to a host."""
        return bool(self._rollout.withheld(host.node))

    async def read_prefix(self, prefix):
        if prefix == NODES_PREFIX:
            nodes = [
                {"name": each.name, "number": each.number, "definition_id": each.node.id, "labels": each.labels}
                for each in self._nodes
            ]
            return [Item(prefix, node) for node in nodes]
        if prefix == APPLIED_PREFIX:
            return [Item(prefix, {"node": host.number, **host.applied}) for host in self.hosts]
        if prefix in self._history:
            summary = versions.summarize(versions.Head(), "", "", "", [])
            ((_, content, _),) = versions.append_version(versions.Head(), summary, self._history[prefix], [])
            return [Item(f"{prefix}0", content["value"])]
        values = encode_rollout(self._rollout) if prefix in (PROGRESS_KEY, CHANGES_KEY) else self._registry
        return [Item(prefix, values[prefix])] if prefix in values else []

    async def txn(self, compare, then):
        self._registry |= {operation.key: operation.value for operation in then}
        self._removals = msgspec.convert(self._registry.get(REMOVALS_KEY, {}), Removals)
        self._rollout = Rollout(self._wanted(), self._rollout.changes, self._rollout.progress)
        self.distribute()
        return SimpleNamespace(succeeded=True)

    async def fetch_actors(self):
        return self._actors

    async def fetch_variants(self, cls):
        return [SimpleNamespace(description=self._classes[cls])]

    async def require(self, controller, _):
        return actor_number(controller)

    async def status(self):
        return describe_rollout(self._rollout, [host.node for host in self.hosts])

    # --- applies ---

    async def apply(self, listed, undefine, on_plan=lambda _: None, asks=True, **options):
        """Plan, confirm and commit as the command does, with `--prune`. Return the plan that the user has seen.

        `on_plan` gets that plan before any node learns of it.
        """
        idle = [host for host in self.online if await self._is_idle(host)]
        file, plan, after = await self.plan(listed, undefine, asks, **options)
        on_plan(plan)
        for host in self.hosts:
            host.fates.forget()
        for host in idle:
            host.fates.expect(plan.node_changes, file.undefine)
        if plan.changes or plan.cancelled_removals or plan.must_commit:
            self.commit(file, plan, after)
        elif names := plan.unfinished.get(SECTION):
            await self.retry(names)
        for host in self.online:
            await host.declared_start_over()
        return plan

    async def _is_idle(self, host):
        is_asleep = host.wake_at > self._clock.time + HORIZON_SECONDS
        return is_asleep and not self.withholds(host) and not await host.list_drift()

    async def plan(self, listed, undefine, asks, **options):
        """Return the file, its plan, and the entries that it leads to. Unless it `asks`, it permits no attempt."""
        file = ClusterFile("", prune=True, role=Role.ADMIN, version=self.version, owners=self.owners, **options)
        no_units = Stored("", [Item(cls, {}) for cls in self._classes])
        reviewer = review.Review(file, {cls: [each] for cls, each in self._classes.items()}, no_units)
        after = {name: entry for name, entry in self.entries.items() if not file.prunes(SECTION, name)}
        after |= await reviewer.revise(self, listed, self.entries)
        plan = await self._plan(file, reviewer, listed, after)
        if undefine and (confirmed := resources_to_undefine(plan)):
            file = replace(file, undefine=sorted(confirmed))
            plan = await self._plan(file, reviewer, listed, after)
        actions = ("define", "undefine") if undefine else ("define",)
        if asks and (attempts := [row.halted_step for row in plan.node_changes if row.next_action in actions]):
            plan = await self._plan(replace(file, attempts=attempts), reviewer, listed, after)
        return file, plan, after

    async def _plan(self, file, reviewer, listed, after):
        plan = Plan(compare={GUARD_KEY: self.version})
        plan.describe(SECTION, self.entries, after, listed)
        nodes = [item.value for item in await self.read_prefix(NODES_PREFIX)]
        apply = Apply(self, self, file, plan, reviewer.classes, nodes, self._actors, self._actors, self.entries, after)
        apply.online = [host.number for host in self.online]
        await self._planner._plan_work(apply, listed)
        return plan

    async def plan_rollout(self, apply, update, halted):
        """Note which failed changes the rollout is to retry. `commit` starts it."""
        changed = {name for name, each in apply.wanted.items() if each != apply.enforced.get(name)}
        self._listed = rollout_plan._listed_names(apply, apply.wanted | update.after.tombstones(), changed, halted)

    def commit(self, file, plan, after):
        self.version += 1
        self._registry = {key: value for key, value in self._registry.items() if key not in plan.delete} | plan.put
        self._removals = msgspec.convert(self._registry.get(REMOVALS_KEY, {}), Removals)
        paths = [entry_path(SECTION, name) for name in after]
        self.owners = {path: file.assign_owner(path, self.owners.get(path)) for path in paths}
        self.entries = after
        self._history[f"{versions.CONTENTS_PREFIX}{self.version}/"] = {SECTION: after}
        self.start_rollout(self._listed)

    async def retry(self, names=None):
        """Run `covey cluster rollout retry`, for some declarations or for all."""
        if self._rollout.parked or (await self.status()).state in FAILED_STATES:
            self.start_rollout(names)

    def start_rollout(self, listed=None):
        """Roll out what has changed, and retry what has failed and is `listed`, or all that has."""
        nodes = [host.node for host in self.hosts]
        owners = {name: self.owners[entry_path(SECTION, name)] for name in self.entries}
        start = Progress(f"r{next(self._rollout_numbers)}")
        self._rollout = succession.successor(
            self._rollout, self._wanted(), nodes, start, _identify, services=[], listed=listed, owners=owners
        )
        self.distribute()

    def _wanted(self):
        return assign_to_actors(as_declarations(self.entries), self._actors) | self._removals.tombstones()

    # --- rollouts ---

    def distribute(self):
        token = self.version if LEFTOVERS_KEY in self._registry else None
        unmatched = list_unmatched(self._rollout.wanted.values(), [host.labels for host in self._nodes])
        common = {"settings_version": self.version, "verdicts": read_verdicts(self._registry.get(VERDICTS_KEY))}
        tombstones = self._removals.tombstones()
        for host in self.online:
            host.mirror.tombstones = {
                name: each.for_node(host.id) for name, each in tombstones.items() if host.id in each.nodes
            }
            host.mirror.removals = {item.tombstone_name: item for item in self._removals.items}
            host.mirror.rollout = self._rollout
            assignment = self._rollout.assignment(host.node)
            host.mirror.declarations = self.entries
            host.assign(assignment._replace(finishing_token=token, unmatched=unmatched, **common))

    async def run(self, rounds):
        """Let the hosts work for some rounds, skipping the time in between. Return whether nothing is left to do."""
        for _ in range(rounds):
            for host in self.online:
                if host.wake_at <= self._clock():
                    await self._run_host(host)
            if self._advance():
                continue
            wake_at = min(host.wake_at for host in self.online)
            if wake_at > self._clock.time + HORIZON_SECONDS:
                await self._check_fates()
                return True
            self._clock.time = max(self._clock.time, wake_at)
        return False

    async def _check_fates(self):
        for host in self.online:
            if not self.withholds(host):
                await host.fates.check_settled()

    async def _run_host(self, host):
        await host.run()
        if host.has_crashed:
            host.restart()
            self.distribute()
        else:
            await self._drop_removals(host)

    def _advance(self):
        """Return whether the rollout has moved on."""
        rollout = self._rollout
        if not rollout.progress.is_open:
            return False
        # No turn runs out of time, but one that keeps failing makes the rollout stuck.
        seconds = {"failing": turns.STUCK_AFTER_SECONDS}
        ages = {turn.id: seconds.get(turn.state, 0.0) for turn in rollout.progress.turns.values()}
        reports = [host.report for host in self.online if host.report]
        nodes = [host.node for host in self.hosts]
        if (rollout, nodes, reports) == self._standstill:
            return False
        progress = turns.advance(rollout, nodes, reports, ages, [])
        if progress == rollout.progress:
            self._standstill = (rollout, nodes, reports)
            return False
        self._rollout = Rollout(rollout.wanted, rollout.changes, progress)
        self.distribute()
        if progress.state == "complete":
            self.on_complete()
        return True

    async def _drop_removals(self, host):
        if names := host.convergence.finished_removals():
            await removals.drop_removals(self, lambda item, node: node == host.number and item.tombstone_name in names)

    async def keep(self, cls, key):
        """Run `covey resource keep`, and return the hosts on which it has found something to give up."""
        try:
            kept = await removals.give_up_removal(self, cls, key, None, lambda _: True)
        except ResourceNotFound:
            return []
        hosts = [host for host in self.hosts if max(host.number, 0) in kept.nodes]
        for host in hosts:
            host.fates.forget()
        return hosts
