"""Shows the halted steps in a plan, and permits another attempt at those that the user has confirmed.

A step is *halted* if its one attempt to delete or restore a resource has failed: see `model/halts.py`. Each has a
`skip` row. If the apply may go on with the step, the row has a `next_action`. A client that has shown that row passes
the step's id in `file.attempts`, and the row then has that action.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.cluster_file import NodeChange
from covey.components.interfaces.fates import Cause, Fate
from covey.components.management.declared.model.actors import actor_definitions
from covey.components.management.declared.model.declaration import SECTION
from covey.components.management.declared.model.halts import HaltedStep, Verdict
from covey.components.management.declared.model.removals import Removal
from covey.components.management.declared.store.actors import fetch_actors
from covey.components.management.declared.store.halts import plan_verdicts, read_halted
from covey.components.records.registry_keys import NODES_PREFIX
from covey.components.resources.change_roles import requires_admin
from msgspec import UNSET
from msgspec.structs import replace

from .context import Apply, declared_resources
from .pending_plan import decide_pending
from .removal_plan import RemovalUpdate


@dataclass
class Halt:
    """A halted step, with the number and the name of its node or actor."""

    step: HaltedStep
    number: int
    node: str

    def as_row(self) -> NodeChange:
        """Return the row of a plan that leaves the step halted."""
        step = self.step
        note = f"{step.describe()}; {step.hint}"
        row = NodeChange(SECTION, step.name, [self.node], step.cls, step.key, "skip", note)
        return replace(row, halted_step=step.id, fate=Fate("leave"))

    def correct_row(self, row: NodeChange) -> Iterator[NodeChange]:
        """Yield what takes the place of a row that was made without knowing of the step."""
        is_about_step = (row.cls, row.key) == self.step.resource and self.node in row.nodes
        if not is_about_step or row.action not in ("skip", "undefine", "release"):
            yield row
            return
        if other_nodes := [node for node in row.nodes if node != self.node]:
            yield replace(row, nodes=other_nodes)
        if row.action == "release":  # Any other row says less than that of the step.
            fate = self.removal_fate("delete") if row.outcome == "delete" else row.fate
            yield replace(row, nodes=[self.node], fate=fate)

    def removal_fate(self, outcome: str) -> Fate:
        """Return the fate of the resource under a further removal, with what that loses."""
        loss = Cause.LOSES_REMAINS if self.step.is_restoring else Cause.REPLACES_INTACT_COPY
        return Fate(outcome, (loss,), is_irreversible=True)


async def read_halts(bus: Client) -> list[Halt]:
    """Return the halted steps of all defined nodes and actors, including the offline ones."""
    halted = await read_halted(bus)
    if not halted:
        return []
    definitions = [entry.value for entry in await read_prefix(bus, NODES_PREFIX)]
    definitions += actor_definitions(await fetch_actors(bus))
    names = {each["number"]: each["name"] for each in definitions}
    return [Halt(step, number, names[number]) for number, step in halted if number in names]


@dataclass
class HaltedSteps:
    """Plans the halted steps for one apply."""

    apply: Apply
    halts: Sequence[Halt]
    removals: RemovalUpdate

    async def plan_rows(self) -> list[NodeChange]:
        """Return a row for each step, and make the plan store the verdicts of the confirmed ones."""
        verdicts: dict[str, Verdict] = {}
        rows = []
        for halt in self.halts:
            row = self._offer(halt)
            if row.next_action and halt.step.id in self.apply.file.attempts:
                verdicts[halt.step.id] = "restore" if row.next_action == "define" else "remove"
                row = self._permit(halt, row)
            elif halt.step.is_restoring and self._is_new(self._find_removal(halt)):
                verdicts[halt.step.id] = "remove"  # The `release` row has said that the remains are not saved.
            rows.append(row)
        await plan_verdicts(self.apply.bus, self.apply.plan, verdicts)
        return rows

    def correct_rows(self, rows: Sequence[NodeChange]) -> list[NodeChange]:
        """Return the plan's other rows, corrected where they are about a resource with a halted step."""
        for halt in self.halts:
            rows = [corrected for row in rows for corrected in halt.correct_row(row)]
        return list(rows)

    def _offer(self, halt: Halt) -> NodeChange:
        """Return the row of a step, with the action that another attempt would be, if this apply may permit one."""
        row = halt.as_row()
        if removal := self._find_removal(halt):
            if self._is_new(removal):  # It has an attempt of its own, which its `release` row describes.
                return replace(row, note=f"{halt.step.describe()}; the new removal takes its place")
            is_own = removal.owner == self.apply.file.owner or self.apply.file.is_whole_rollback
            if halt.step.is_restoring:
                row = replace(row, note=f"{row.note}; --undefine goes on with its removal")
            return replace(row, name=removal.name, next_action="undefine" if is_own else UNSET)
        if not halt.step.is_restoring:
            return replace(row, note=f"{halt.step.describe()}; it is no longer to be removed")
        classes = {row.cls: self.apply.classes.get(row.cls, ())}
        declared = declared_resources(self.apply.after, classes, halt.node).get(halt.step.resource)
        if declared is None or declared.name in self.apply.left_alone:
            return row
        return replace(row, name=declared.name, next_action="define")

    def _find_removal(self, halt: Halt) -> Removal | None:
        """Return the latest removal of a step's resource that is pending after the apply."""
        on_node = [each for each in self.removals.after.items if halt.number in each.nodes]
        return next((each for each in reversed(on_node) if each.resource == halt.step.resource), None)

    def _is_new(self, removal: Removal | None) -> bool:
        return removal is not None and all(removal.token != each.token for each in self.removals.before.items)

    def _permit(self, halt: Halt, row: NodeChange) -> NodeChange:
        """Make the apply retry a step with the role that its class requires, and return the row for that."""
        descriptions = self.apply.classes.get(row.cls, ())
        if not descriptions or any(map(requires_admin, descriptions)):
            self.apply.plan.role = Role.ADMIN
        self.apply.plan.unfinished[SECTION] = sorted({*self.apply.plan.unfinished.get(SECTION, ()), row.name})
        note = f"another attempt after this failure: {halt.step.problem}"
        if removal := self._find_removal(halt):
            return replace(row, action="undefine", note=note, fate=halt.removal_fate(decide_pending(removal).outcome))
        return replace(row, action="define", note=note, fate=Fate("restore", (Cause.OVERWRITES,), is_irreversible=True))
