"""Inputs and effects of the node lifecycle state machine. Pure: no I/O.

Numbered steps are those of the boot log (`STEPS` in `storage/boot_log.py`). Labels such as j3 and m1 are
crash-injection points (`node/crash_points.py`). A `boot_id` in an input is the one that the next join will use.
"""

from typing import Literal

import msgspec
from covey.components.dcm.definitions import Replacement
from covey.components.dcm.identity.join_check import NO_CLONE_EVIDENCE, CloneEvidence, StoredIdentity, check_identity
from covey.components.dcm.settings import DISCOVERY_WAIT_SECONDS
from covey.components.interfaces.nodes import Verdict

State = Literal["new", "undefined", "offline", "checking", "starting", "configuring", "online", "leaving", "failed"]

MOVE_STEPS = {
    "m1": "the target passed the checks",
    "m2": "the target is saved, in case of a crash",
    "m3": "the node left the old cluster and its components are idle",
    "m4": "the components restarted and the target's registry was read",
    "m5": "online in the target",
    "m6": "the target is saved as the current cluster",
}
"""What is complete at each step of a move between clusters."""


class StartPlan(msgspec.Struct, frozen=True):
    """The components in start order, and the provider of each function."""

    order: tuple[str, ...]
    functions: dict[str, str]
    discovery_wait: float = DISCOVERY_WAIT_SECONDS

    def functions_of(self, component: str) -> list[str]:
        return sorted(function for function, owner in self.functions.items() if owner == component)


# --- inputs ---------------------------------------------------------------------------------------------------


class Input(msgspec.Struct, frozen=True):
    """What the state machine is told."""


class Started(Input, frozen=True):
    """The daemon started. `problem` is set if the local files are unusable."""

    defined: bool
    server: bool
    offline: bool
    boot_id: str
    problem: str = ""


class Defined(Input, frozen=True):
    """Join without changing the offline flag: the node was just defined, or it rejoins after a failure."""

    server: bool
    boot_id: str


class Undefined(Input, frozen=True):
    """The node was undefined while offline, and its data is erased."""


class OnlineRequested(Input, frozen=True):
    """A request to join."""

    server: bool
    boot_id: str


class OfflineRequested(Input, frozen=True):
    """A request to leave. An operator's request persists across restarts."""

    reason: str
    operator: bool = True


class Switch(Input, frozen=True):
    """Leave this cluster and join the target, keeping the processes. `server`: it is a registry server there."""

    boot_id: str
    server: bool
    reason: str


class Removed(Input, frozen=True):
    """A committed view no longer contains this boot of the node, or the cluster no longer knows the node at all."""

    boot_id: str
    server: bool
    reason: str = "the other nodes declared this node failed"


class JoinRefused(Input, frozen=True):
    """A member runs a release beside which this node must not join."""

    reason: str


class CloneDetected(Input, frozen=True):
    """Liveness or another node rejected this boot because the node is already online under another boot id."""

    reason: str


class ComponentStarted(Input, frozen=True):
    """The process is running, but may not be ready yet."""

    name: str


class ComponentFailed(Input, frozen=True):
    """The process could not be started."""

    name: str
    reason: str


class ComponentExited(Input, frozen=True):
    """The process exited unexpectedly."""

    name: str
    status: int
    reason: str = ""


class ComponentStopped(Input, frozen=True):
    """The process stopped as requested."""

    name: str


class FunctionReady(Input, frozen=True):
    """A component's function became ready."""

    function: str


class GlobalRead(Input, frozen=True):
    """The arguments of the identity check (step 7)."""

    original: str | None
    local: StoredIdentity | None
    global_: StoredIdentity | None
    global_known: bool = True
    failure: str = ""
    replacement: Replacement | None = None
    evidence: CloneEvidence = NO_CLONE_EVIDENCE
    code: str = ""

    def verdict(self) -> Verdict:
        """Return the result of the identity check."""
        return check_identity(
            self.original,
            self.local,
            self.global_,
            global_known=self.global_known,
            failure=self.failure,
            code=self.code,
            replacement=self.replacement,
            evidence=self.evidence,
        )


class IdentityReplaced(Input, frozen=True):
    """The id was replaced (`done`), must wait for a writable registry, or is in `conflict` with another node's."""

    done: bool
    conflict: str = ""


class ControllersRequested(Input, frozen=True):
    """The Resource Manager requests the controller processes (step 21)."""

    names: tuple[str, ...]


class ControllersReady(Input, frozen=True):
    """All controllers are ready (step 24)."""


class DiscoveryDone(Input, frozen=True):
    """The Resource Manager reports that every controller has finished or failed its discovery."""


class Announced(Input, frozen=True):
    """Liveness acknowledged that this node is configured, or the call failed."""

    done: bool = True


class Left(Input, frozen=True):
    """The attempt to leave the view has ended, successfully or not."""


class StopExtended(Input, frozen=True):
    """A plugin component may take this many more seconds to stop."""

    seconds: float


class Erased(Input, frozen=True):
    """The local storage of the cluster is gone."""


# --- effects --------------------------------------------------------------------------------------------------


class Effect(msgspec.Struct, frozen=True):
    """What the state machine asks its driver to do."""


class StateChanged(Effect, frozen=True):
    """Publish the new state."""

    state: State
    reason: str = ""


class BeginBoot(Effect, frozen=True):
    """Start a new boot log and send the boot id to the broker."""

    boot_id: str


class StartComponent(Effect, frozen=True):
    """Start a component, reusing its process if idle. Yields `ComponentStarted` or `ComponentFailed`."""

    name: str


class StopComponent(Effect, frozen=True):
    """Stop a component, by force after `deadline` seconds; `keep` retains its process. Yields `ComponentStopped`."""

    name: str
    deadline: float
    keep: bool = False


class ReadGlobal(Effect, frozen=True):
    """Read the inputs of the identity check. Yields `GlobalRead`."""


class QueryDefinitionStatus(Effect, frozen=True):
    """The registry is unreachable: ask other nodes whether this node is still defined. May yield `GlobalRead`."""


class RefreshLocal(Effect, frozen=True):
    """Update the local configuration from the registry."""


class ReplaceIdentity(Effect, frozen=True):
    """Start or complete an id replacement (scenario 3). Yields `IdentityReplaced`."""

    original: str


class EraseLocal(Effect, frozen=True):
    """Erase this cluster's local data. Yields `Erased`."""

    verdict: Verdict


class OpenFunctions(Effect, frozen=True):
    """Functions of the DCM itself are ready."""

    functions: tuple[str, ...]


class CloseFunctions(Effect, frozen=True):
    """These functions are no longer available."""

    functions: tuple[str, ...]


class Discover(Effect, frozen=True):
    """Run resource discovery (j3). Yields `DiscoveryDone`."""


class Announce(Effect, frozen=True):
    """Report to Liveness that this node is configured (j9). Yields `Announced`."""


class Leave(Effect, frozen=True):
    """Remove this node from the view. Yields `Left`."""


class Rejoin(Effect, frozen=True):
    """Rejoin unless the node is held offline. Yields `Defined`."""


class PersistOffline(Effect, frozen=True):
    """Persist whether an operator holds this node offline."""

    offline: bool


class RecordStep(Effect, frozen=True):
    """Record a step of the join in the boot log."""

    step: int
    event: str = ""
    outcome: str = "done"


class RecordCrash(Effect, frozen=True):
    """Record a crash in `core/` and publish it."""

    name: str
    status: int
    reason: str


IDLE_STATES: tuple[State, ...] = ("undefined", "offline", "failed")
