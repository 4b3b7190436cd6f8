"""Inputs and effects of the node lifecycle state machine. Pure: no I/O.

Numbered steps are those of the boot log (`STEPS` in `storage/boot_log.py`). Labels such as j3 and m1 are
crash-injection points (`node/crash_points.py`). A `boot_id` in an input is the one that the next join will use.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from ...interfaces.nodes import Verdict
from ..definitions import Replacement
from ..identity.join_check import NO_CLONE_EVIDENCE, CloneEvidence, StoredIdentity
from ..settings import (
    DISCOVERY_WAIT_SECONDS,
)

State = Literal["new", "undefined", "offline", "checking", "starting", "configuring", "online", "leaving", "failed"]

MOVE_STEPS = {
    "m1": "the target passed the checks",
    "m2": "the target pointer is written",
    "m3": "the node left the old cluster and its components are idle",
    "m4": "the components restarted and the target's registry was read",
    "m5": "online in the target",
    "m6": "the current pointer is updated",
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


class Started(msgspec.Struct, frozen=True):
    """The daemon started. `problem` is set if the local files are unusable."""

    defined: bool
    server: bool
    offline: bool
    boot_id: str
    problem: str = ""


class Defined(msgspec.Struct, frozen=True):
    """Join without changing the offline flag: the node was just defined, or it rejoins after a failure."""

    server: bool
    boot_id: str


class Undefined(msgspec.Struct, frozen=True):
    """The node was undefined while offline, and its data is erased."""


class OnlineRequested(msgspec.Struct, frozen=True):
    """A request to join."""

    server: bool
    boot_id: str


class OfflineRequested(msgspec.Struct, frozen=True):
    """A request to leave. An operator's request persists across restarts."""

    reason: str
    operator: bool = True


class Switch(msgspec.Struct, frozen=True):
    """Leave this cluster and join the target, keeping the processes. `server`: it is a registry server there."""

    boot_id: str
    server: bool
    reason: str


class Removed(msgspec.Struct, frozen=True):
    """A committed view no longer contains this boot of the node."""

    boot_id: str
    server: bool
    reason: str = "the other nodes declared this node failed"


class CloneDetected(msgspec.Struct, frozen=True):
    """Liveness or another node rejected this boot because the node is already online under another boot id."""

    reason: str


class ComponentStarted(msgspec.Struct, frozen=True):
    """The process is running, but may not be ready yet."""

    name: str


class ComponentFailed(msgspec.Struct, frozen=True):
    """The process could not be started."""

    name: str
    reason: str


class ComponentExited(msgspec.Struct, frozen=True):
    """The process exited unexpectedly."""

    name: str
    status: int
    reason: str = ""


class ComponentStopped(msgspec.Struct, frozen=True):
    """The process stopped as requested."""

    name: str


class FunctionReady(msgspec.Struct, frozen=True):
    """A component's function became ready."""

    function: str


class GlobalRead(msgspec.Struct, frozen=True):
    """The arguments of the identity check (step 7)."""

    original: str | None
    local: StoredIdentity | None
    global_: StoredIdentity | None
    global_known: bool = True
    failure: str = ""
    replacement: Replacement | None = None
    evidence: CloneEvidence = NO_CLONE_EVIDENCE
    code: str = ""


class IdentityReplaced(msgspec.Struct, frozen=True):
    """The id was replaced (`done`), must wait for a writable registry, or is in `conflict` with another node's."""

    done: bool
    conflict: str = ""


class ControllersRequested(msgspec.Struct, frozen=True):
    """The Resource Manager requests the controller processes (step 21)."""

    names: tuple[str, ...]


class ControllersReady(msgspec.Struct, frozen=True):
    """All controllers are ready (step 24)."""


class DiscoveryDone(msgspec.Struct, frozen=True):
    """The Resource Manager reports that every controller has finished or failed its discovery."""


class Announced(msgspec.Struct, frozen=True):
    """Liveness acknowledged that this node is configured, or the call failed."""

    done: bool = True


class Left(msgspec.Struct, frozen=True):
    """The attempt to leave the view has ended, successfully or not."""


class StopExtended(msgspec.Struct, frozen=True):
    """A plugin component may take this many more seconds to stop."""

    seconds: float


class Erased(msgspec.Struct, frozen=True):
    """The local storage of the cluster is gone."""


Input = (
    Started
    | Defined
    | Undefined
    | OnlineRequested
    | OfflineRequested
    | Switch
    | Removed
    | CloneDetected
    | ComponentStarted
    | ComponentFailed
    | ComponentExited
    | ComponentStopped
    | FunctionReady
    | GlobalRead
    | IdentityReplaced
    | ControllersRequested
    | ControllersReady
    | DiscoveryDone
    | Announced
    | Left
    | StopExtended
    | Erased
)

# --- effects --------------------------------------------------------------------------------------------------


class StateChanged(msgspec.Struct, frozen=True):
    """Publish the new state."""

    state: State
    reason: str = ""


class BeginBoot(msgspec.Struct, frozen=True):
    """Start a new boot log and send the boot id to the broker."""

    boot_id: str


class StartComponent(msgspec.Struct, frozen=True):
    """Start a component, reusing its process if idle. Yields `ComponentStarted` or `ComponentFailed`."""

    name: str


class StopComponent(msgspec.Struct, frozen=True):
    """Stop a component, by force after `deadline` seconds; `keep` retains its process. Yields `ComponentStopped`."""

    name: str
    deadline: float
    keep: bool = False


class ReadGlobal(msgspec.Struct, frozen=True):
    """Read the inputs of the identity check. Yields `GlobalRead`."""


class QueryDefinitionStatus(msgspec.Struct, frozen=True):
    """The registry is unreachable: ask other nodes whether this node is still defined. May yield `GlobalRead`."""


class RefreshLocal(msgspec.Struct, frozen=True):
    """Update the local configuration from the registry."""


class ReplaceIdentity(msgspec.Struct, frozen=True):
    """Start or complete an id replacement (scenario 3). Yields `IdentityReplaced`."""

    original: str


class EraseLocal(msgspec.Struct, frozen=True):
    """Erase this cluster's local data. Yields `Erased`."""

    verdict: Verdict


class OpenFunctions(msgspec.Struct, frozen=True):
    """Functions of the DCM itself are ready."""

    functions: tuple[str, ...]


class CloseFunctions(msgspec.Struct, frozen=True):
    """These functions are no longer available."""

    functions: tuple[str, ...]


class Discover(msgspec.Struct, frozen=True):
    """Run resource discovery (j3). Yields `DiscoveryDone`."""


class Announce(msgspec.Struct, frozen=True):
    """Report to Liveness that this node is configured (j9). Yields `Announced`."""


class Leave(msgspec.Struct, frozen=True):
    """Remove this node from the view. Yields `Left`."""


class Rejoin(msgspec.Struct, frozen=True):
    """Rejoin unless the node is held offline. Yields `Defined`."""


class PersistOffline(msgspec.Struct, frozen=True):
    """Persist whether an operator holds this node offline."""

    offline: bool


class RecordStep(msgspec.Struct, frozen=True):
    """Record a step of the join in the boot log."""

    step: int
    event: str = ""
    outcome: str = "done"


class RecordCrash(msgspec.Struct, frozen=True):
    """Record a crash in `core/` and publish it."""

    name: str
    status: int
    reason: str


Effect = (
    StateChanged
    | BeginBoot
    | StartComponent
    | StopComponent
    | ReadGlobal
    | QueryDefinitionStatus
    | RefreshLocal
    | ReplaceIdentity
    | EraseLocal
    | OpenFunctions
    | CloseFunctions
    | Discover
    | Announce
    | Leave
    | Rejoin
    | PersistOffline
    | RecordStep
    | RecordCrash
)

IDLE_STATES: tuple[State, ...] = ("undefined", "offline", "failed")
