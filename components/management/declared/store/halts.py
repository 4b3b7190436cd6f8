"""Reads the halted steps of all nodes, and stores the verdicts about them."""

from collections.abc import Mapping

import msgspec
from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.registry import Comparison, Operation, call_registry
from covey.components.management.declared.model.declaration import MAX_DECLARATIONS
from covey.components.management.declared.model.halts import HaltedStep, Verdict, read_verdicts
from covey.components.management.declared.model.removals import Removals
from covey.components.records.hold import REMOVALS_KEY, VERDICTS_KEY
from covey.components.resources.messages import APPLIED_PREFIX
from covey.components.sections.plan import Plan
from covey.components.sections.service import read_stored


async def read_halted(bus: Client) -> list[tuple[int, HaltedStep]]:
    """Return each halted step that nobody has given up, with the number of its node or actor, which may be offline."""
    reports = [entry.value for entry in await read_prefix(bus, APPLIED_PREFIX)]
    steps = [(each["node"], msgspec.convert(step, HaltedStep)) for each in reports for step in each.get("halted", ())]
    if not steps:
        return []
    stored = (await read_stored(bus, REMOVALS_KEY)).values  # This prefix has both keys.
    verdicts = read_verdicts(stored.get(VERDICTS_KEY.removeprefix(REMOVALS_KEY)))
    removals = msgspec.convert(stored.get("", {}), Removals).items
    pending = {(node, item.tombstone_name) for item in removals for node in item.nodes}

    def is_undecided(node: int, step: HaltedStep) -> bool:
        """Tell by the registry, since an offline node does not update its report."""
        return verdicts.get(step.id) != "keep" if step.is_restoring else (node, step.removal) in pending

    return [(node, step) for node, step in steps if is_undecided(node, step)]


async def plan_verdicts(bus: Client, plan: Plan, verdicts: Mapping[str, Verdict]) -> None:
    """Make a plan store some verdicts, which are given by the ids of their steps. Only the latest ones are kept."""
    if not verdicts:
        return
    stored = await read_stored(bus, VERDICTS_KEY)
    pairs = [list(pair) for pair in (read_verdicts(stored.values.get("")) | dict(verdicts)).items()]
    plan.rely_on(stored, "")
    plan.put[VERDICTS_KEY] = pairs[-MAX_DECLARATIONS:]
    plan.must_commit = True


async def store_verdicts(bus: Client, verdicts: Mapping[str, Verdict]) -> None:
    """Store some verdicts outside an apply. Raises CoveyError."""
    while verdicts:
        plan = Plan()
        await plan_verdicts(bus, plan, verdicts)
        unchanged = Comparison(VERDICTS_KEY, plan.compare[VERDICTS_KEY])
        put = Operation("put", VERDICTS_KEY, plan.put[VERDICTS_KEY])
        if (await call_registry(bus).txn(compare=(unchanged,), then=(put,))).succeeded:
            return
