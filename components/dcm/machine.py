"""The node lifecycle state machine: when core components and controllers start, stop and restart.

A join passes through *checking* (until the identity check), *starting* (until all required functions are ready) and
*configuring* (discovery and announcement) to *online*. *leaving* leads to *offline*, *undefined* or *failed*. Each join
has a new boot id. A move is a leave and a join that keep the processes.

Invariants: 1. Components run only while joining, online or leaving. 2. Local data is erased only in scenario 2 or 4,
with nothing running. 3. The node is announced only after scenario 1 or a completed scenario 3. 4. Components stop one
at a time, in reverse start order.

The scenarios are defined by `SCENARIOS` in `identity/join_check.py`. The numbers in `START_STEPS` and `RecordStep` are
boot log steps, defined by `STEPS` in `storage/boot_log.py`: 6 reads the global configuration, and 7 checks the id.
"""

from collections.abc import Callable
from typing import Any

import msgspec
from covey.bus.backoff import backoff
from covey.bus.machine import ImpossibleTransition
from covey.components.interfaces.nodes import Verdict

from .identity.join_check import DEFINED_SCENARIOS
from .node.lifecycle_events import (
    IDLE_STATES,
    Announce,
    Announced,
    BeginBoot,
    CloneDetected,
    CloseFunctions,
    ComponentExited,
    ComponentFailed,
    ComponentStarted,
    ComponentStopped,
    ControllersReady,
    ControllersRequested,
    Defined,
    Discover,
    DiscoveryDone,
    Effect,
    Erased,
    EraseLocal,
    FunctionReady,
    GlobalRead,
    IdentityReplaced,
    Input,
    JoinRefused,
    Leave,
    Left,
    OfflineRequested,
    OnlineRequested,
    OpenFunctions,
    PersistOffline,
    QueryDefinitionStatus,
    ReadGlobal,
    RecordCrash,
    RecordStep,
    RefreshLocal,
    Rejoin,
    Removed,
    ReplaceIdentity,
    StartComponent,
    Started,
    StartPlan,
    State,
    StateChanged,
    StopComponent,
    StopExtended,
    Switch,
    Undefined,
)
from .settings import (
    ANNOUNCE_RETRY_SECONDS,
    CONTROLLER_BACKOFF_SECONDS,
    CONTROLLERS_WAIT_SECONDS,
    CRASH_WINDOW_SECONDS,
    LEAVE_TIMEOUT_SECONDS,
    MAX_CRASHES,
    READ_RETRY_SECONDS,
    REJOIN_BACKOFF_SECONDS,
    REJOIN_WINDOW_SECONDS,
    RESTART_BACKOFF_SECONDS,
    STATUS_QUERY_BACKOFF_SECONDS,
    STOP_TIMEOUT_SECONDS,
)

REQUIRED_FUNCTIONS = ("liveness", "groups", "registry.writes", "resources")
START_STEPS = {"registry": 1, "liveness": 2, "groups": 3, "resources": 4}


class NodeMachine:
    """One node's lifecycle. `verdict` is the latest identity check result."""

    def __init__(self, plan: StartPlan) -> None:
        self.state: State = "new"
        self.reason = ""
        self.boot_id = ""
        self.verdict: Verdict | None = None
        self.ready: set[str] = set()
        self.running: list[str] = []  # in start order
        self.leave_delay = 0.0
        """Seconds that the hand-over of leadership and the plugins' stop may take before the node leaves the view."""
        self._plan = plan
        self._is_server = False
        self._start_queue: list[str] = []
        self._started: set[str] = set()
        self._recorded_steps: set[int] = set()
        self._controllers_ready = False
        self._discovering = False
        self._crashes: dict[str, list[float]] = {}
        self._failure_times: list[float] = []  # when repeated crashes failed the node
        self._rejoin_delay = 0.0  # seconds until such a node rejoins; 0 means never
        # Seconds until other nodes are asked whether this one is still defined.
        self._status_query_delay = STATUS_QUERY_BACKOFF_SECONDS[0]
        self._timers: dict[str, float] = {}
        self._wait_reason = ""
        self._replacement_pending = False
        # The state and reason that follow once everything has stopped. "checking" means that the node joins again.
        self._after_leave: tuple[State, str] = ("offline", "")
        self._next_boot_id = ""
        self._rejoin_boot_id: str | None = None  # the boot that follows the last removal from the view
        self._keep_processes = False  # whether stopped components keep their processes, for a move
        self._history: list[str] = []

    @property
    def deadline(self) -> float | None:
        """When to call `step` without an input."""
        return min(self._timers.values(), default=None)

    @property
    def moving(self) -> bool:
        """Whether the node is leaving for another cluster and keeps its processes."""
        return self.state == "leaving" and self._keep_processes

    @property
    def has_dropped_out(self) -> bool:
        """Whether the cluster has removed this node from its membership view at any time since the daemon started."""
        return self._rejoin_boot_id is not None  # Each removal sets this id, and nothing clears it.

    @property
    def is_rejoining(self) -> bool:
        """Whether the components are being stopped only because the node was removed from the view."""
        joins_again = self.state == "leaving" and self._after_leave[0] == "checking"
        return joins_again and self._next_boot_id == self._rejoin_boot_id

    @property
    def waiting_for(self) -> list[str]:
        """What the join is currently waiting for."""
        if self.state == "checking":
            return ["registry.reads"] if "registry.reads" not in self.ready else [self.reason or "the identity check"]
        return [function for function in self._required_functions() if function not in self.ready]

    @property
    def leave_step(self) -> str:
        """A description of the current step of leaving the cluster, for use in messages."""
        if "leave" in self._timers:  # This timer runs during the first step, before the components are stopped.
            return "stopping its plugins and leaving the view"
        return f"stopping {self.running[-1]}" if self.running else self.state

    def step(self, now: float, input: Input | None = None) -> list[Effect]:
        """Process one input (None: a deadline passed) and return its effects in order."""
        if input is None:
            return self._fire_timers(now)
        self._history = [*self._history[-20:], f"{self.state} + {type(input).__name__}"]
        handler = _TRANSITIONS[type(input)].get(self.state)
        if handler is None:
            raise ImpossibleTransition("node: " + ", ".join(self._history))
        return handler(self, now, input)

    def check_invariants(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        if self.state in ("new", "undefined", "offline", "failed"):
            assert not self.running, f"{self.state}, and {self.running} run"
            assert not self.ready, f"{self.state}, and {self.ready} are ready"
        if self.state in ("starting", "configuring", "online"):
            assert self.verdict is not None and self.verdict.scenario in (1, 3), f"{self.state} after {self.verdict}"

    # --- joining ----------------------------------------------------------------------------------------------

    def _on_started(self, now: float, input: Started) -> list[Effect]:
        if input.problem:
            return [self._enter("failed", input.problem)]
        if not input.defined:
            return [self._enter("undefined")]
        if input.offline:
            return [self._enter("offline", "an operator took it offline")]
        return self._join(now, input.server, input.boot_id)

    def _on_online_requested(self, now: float, input: OnlineRequested | Defined) -> list[Effect]:
        persist: list[Effect] = [PersistOffline(False)] if isinstance(input, OnlineRequested) else []
        return [*persist, *self._join(now, input.server, input.boot_id)]

    def _join(self, now: float, server: bool, boot_id: str) -> list[Effect]:
        self.boot_id, self._is_server = boot_id, server
        self.verdict, self._wait_reason = None, ""
        self._replacement_pending = self._controllers_ready = self._discovering = False
        self._crashes.clear()
        self._timers.clear()
        self.ready.clear()
        self._started.clear()
        self._recorded_steps.clear()
        self.running = []
        self._start_queue = list(self._plan.order)
        self._status_query_delay = STATUS_QUERY_BACKOFF_SECONDS[0]
        self._timers["verdict"] = now + self._status_query_delay
        return [self._enter("checking"), BeginBoot(boot_id), *self._start_next()]

    def _start_next(self) -> list[Effect]:
        if not self._start_queue:
            return []
        name = self._start_queue.pop(0)
        self.running.append(name)
        return [StartComponent(name)]

    def _on_component_started(self, _now: float, input: ComponentStarted) -> list[Effect]:
        if input.name not in self.running or input.name in self._started:
            return []
        self._started.add(input.name)
        # A restart after a crash must not record the step a second time.
        number = START_STEPS.get(input.name)
        steps: list[Effect] = []
        if number and number not in self._recorded_steps:
            self._recorded_steps.add(number)
            # On a node that is not a server, the registry component only forwards requests to the servers.
            outcome = "remote" if input.name == "registry" and not self._is_server else "done"
            steps = [RecordStep(number, f"started {input.name}", outcome)]
        # Only the newest component holds up the queue. An earlier one that reports here was restarted after a crash.
        return [*steps, *(self._start_next() if input.name == self.running[-1] else [])]

    def _on_function_ready(self, now: float, input: FunctionReady) -> list[Effect]:
        was_ready = input.function in self.ready
        self.ready.add(input.function)
        if self.state == "checking" and input.function == "registry.reads":
            self._timers.pop("read", None)
            return [ReadGlobal()]
        # A function that becomes ready on an online node belongs to a restarted component, which has lost what the join
        # told it. That part of the join is therefore repeated.
        if self.state == "online" and not was_ready and input.function == "liveness":
            return [Announce()]
        if self.state == "online" and not was_ready and input.function == "resources":
            return [Discover()]
        effects: list[Effect] = []
        if self._replacement_pending and input.function == "registry.writes" and self.verdict and self.verdict.original:
            effects = [ReplaceIdentity(self.verdict.original)]
        return [*effects, *self._maybe_configure(now)]

    def _on_global_read(self, now: float, input: GlobalRead) -> list[Effect]:
        """Check the node's identity, then wait, join, replace the id, or stop as undefined or failed."""
        verdict = input.verdict()
        self.verdict = verdict
        if verdict.action == "wait":
            return self._retry_check(now, verdict.reason)
        self._timers.pop("verdict", None)
        summary = f"scenario {verdict.scenario}: {verdict.reason}" if verdict.scenario else verdict.reason
        steps: list[Effect] = [
            RecordStep(6),
            RecordStep(7, summary, "done" if verdict.scenario in DEFINED_SCENARIOS else "failed"),
        ]
        if verdict.action == "join":
            return [*steps, RefreshLocal(), *self._enter_starting(now)]
        if verdict.action == "replace":
            assert verdict.original is not None
            return [*steps, ReplaceIdentity(verdict.original)]
        after: tuple[State, str] = ("undefined" if verdict.action == "erase" else "failed", verdict.reason)
        return [*steps, *self._stop_all(now, after)]

    def _retry_check(self, now: float, reason: str) -> list[Effect]:
        self._timers["read"] = now + READ_RETRY_SECONDS
        # The check is repeated often, so only a new reason is published and logged.
        if reason == self._wait_reason:
            return []
        self._wait_reason = reason
        # Until the registry allows reads, the join waits for the read (step 6) and not for the check (step 7).
        step = RecordStep(7 if "registry.reads" in self.ready else 6, reason, "waiting")
        return [self._enter("checking", reason), step]

    def _on_identity_replaced(self, now: float, input: IdentityReplaced) -> list[Effect]:
        """Continue the join after trying to record the host's changed id in place of its old one.

        That needs a writable registry. If there is none yet, the components are started and it is tried again.
        """
        if input.conflict:
            return self._on_clone_detected(now, CloneDetected(input.conflict))
        self._replacement_pending = not input.done
        # If writes are not open yet, `_on_function_ready` makes the next attempt, so no timer is needed.
        if self._replacement_pending and "registry.writes" in self.ready:
            self._timers["replace"] = now + READ_RETRY_SECONDS
        return [RefreshLocal(), *self._enter_starting(now)] if self.state == "checking" else self._maybe_configure(now)

    def _enter_starting(self, now: float) -> list[Effect]:
        self.ready |= {"dcm.local", "dcm.join"}
        return [self._enter("starting"), OpenFunctions(("dcm.join", "dcm.local")), *self._maybe_configure(now)]

    # --- configuring ------------------------------------------------------------------------------------------

    def _required_functions(self) -> list[str]:
        return [function for function in REQUIRED_FUNCTIONS if function in self._plan.functions]

    def _maybe_configure(self, now: float) -> list[Effect]:
        if (
            self.state != "starting"
            or self._replacement_pending
            or any(function not in self.ready for function in self._required_functions())
        ):
            return []
        entered = self._enter("configuring")
        if self._controllers_ready:
            return [entered, *self._maybe_discover(now)]
        self._timers["controllers"] = now + CONTROLLERS_WAIT_SECONDS
        return [entered]

    def _on_controllers_requested(self, _now: float, input: ControllersRequested) -> list[Effect]:
        new = [name for name in input.names if name not in self.running]
        self.running += new
        return [StartComponent(name) for name in new]

    def _on_controllers_ready(self, now: float, _input: ControllersReady) -> list[Effect]:
        self._controllers_ready = True
        return self._maybe_discover(now)

    def _maybe_discover(self, now: float) -> list[Effect]:
        self._timers.pop("controllers", None)
        if self.state != "configuring" or self._discovering:
            return []
        self._discovering = True
        self._timers["discovery"] = now + self._plan.discovery_wait
        return [Discover()]

    def _on_discovery_done(self, _now: float, _input: DiscoveryDone | None = None) -> list[Effect]:
        # Both the result and the timeout lead here. The timer is gone after the first, so the node is announced once.
        timer = self._timers.pop("discovery", None)
        return [Announce()] if timer is not None else []

    def _on_announced(self, now: float, input: Announced) -> list[Effect]:
        if not input.done:
            self._timers["announce"] = now + ANNOUNCE_RETRY_SECONDS
            return []
        return [self._enter("online")] if self.state == "configuring" else []

    # --- crashes ----------------------------------------------------------------------------------------------

    def _on_component_exited(self, now: float, input: ComponentExited | ComponentFailed) -> list[Effect]:
        """Record a crash and schedule a restart. The node fails if an essential component crashes too often."""
        name = input.name
        if name not in self.running:
            return []
        self._started.discard(name)
        lost = [function for function in self._plan.functions_of(name) if function in self.ready]
        self.ready.difference_update(lost)
        effects: list[Effect] = [RecordCrash(name, getattr(input, "status", 0), input.reason)]
        effects += [CloseFunctions(tuple(sorted(lost)))] if lost else []
        recent = [crashed_at for crashed_at in self._crashes.get(name, []) if now - crashed_at < CRASH_WINDOW_SECONDS]
        self._crashes[name] = [*recent, now]
        # The plan holds only the core components. Any other process runs controllers, which the node can do without.
        essential = name in self._plan.order
        if essential and len(recent) + 1 >= MAX_CRASHES:
            return [
                *effects,
                *self._fail_after_crashes(now, f"{name} crashed {MAX_CRASHES} times within", input.reason),
            ]
        first_delay, max_delay = RESTART_BACKOFF_SECONDS if essential else CONTROLLER_BACKOFF_SECONDS
        self._timers[f"restart {name}"] = now + backoff(first_delay, max_delay, len(recent))
        # The next component was waiting for this one to start. A crash must not block it.
        return [*effects, *(self._start_next() if self.running[-1] == name else [])]

    def _fail_after_crashes(self, now: float, summary: str, reason: str) -> list[Effect]:
        """Leave the cluster and rejoin later, when the cause of the crashes, such as a full disk, may be gone."""
        self._failure_times = [
            *(failed_at for failed_at in self._failure_times if now - failed_at < REJOIN_WINDOW_SECONDS),
            now,
        ]
        delay = backoff(*REJOIN_BACKOFF_SECONDS, len(self._failure_times) - 1)
        message = f"{summary} {CRASH_WINDOW_SECONDS:g} s: {reason}; the node tries again after {delay:g} s"
        effects = self._stop_all(now, ("failed", message))
        # This must follow `_stop_all`, which resets the delay so that no other failure leads to a rejoin.
        self._rejoin_delay = delay
        return effects

    # --- leaving ----------------------------------------------------------------------------------------------

    def _on_offline_requested(self, now: float, input: OfflineRequested) -> list[Effect]:
        persist: list[Effect] = [PersistOffline(True)] if input.operator else []
        return [*persist, *self._leave(now, ("offline", input.reason))]

    def _on_removed(self, now: float, input: Removed) -> list[Effect]:
        """The view no longer contains this boot, so stop everything and rejoin with a new boot id."""
        self._next_boot_id, self._is_server = input.boot_id, input.server
        self._rejoin_boot_id = input.boot_id
        return self._stop_all(now, ("checking", input.reason))

    def _on_switch(self, now: float, input: Switch) -> list[Effect]:
        """Leave as usual but keep the processes, then join the target cluster."""
        self._next_boot_id, self._is_server = input.boot_id, input.server
        # An idle node has no cluster to leave.
        if not self.running:
            return self._join(now, input.server, input.boot_id)
        return self._leave(now, ("checking", input.reason), keep=True)

    def _on_switch_while_leaving(self, _now: float, input: Switch) -> list[Effect]:
        # The cluster has undefined this node, and no request may cancel the erasure of its data.
        if self._after_leave[0] != "undefined":
            self._after_leave = ("checking", input.reason)
            self._next_boot_id, self._is_server = input.boot_id, input.server
        return []

    def _on_clone_detected(self, now: float, input: CloneDetected) -> list[Effect]:
        assert self.verdict is not None
        self.verdict = msgspec.structs.replace(
            self.verdict, scenario=None, action="refuse", reason=input.reason, code="identity.clone"
        )
        return self._stop_all(now, ("failed", input.reason))

    def _on_join_refused(self, now: float, input: JoinRefused) -> list[Effect]:
        return self._leave(now, ("failed", input.reason))

    def _leave(self, now: float, after: tuple[State, str], keep: bool = False) -> list[Effect]:
        """Leave the view, and then stop everything. Only Liveness can leave, so without it the node stops at once."""
        if "liveness" not in self.ready:
            return self._stop_all(now, after, keep)
        self._after_leave, self._keep_processes = after, keep
        self._timers.clear()
        self._timers["leave"] = now + self.leave_delay + LEAVE_TIMEOUT_SECONDS
        return [self._enter("leaving", after[1]), Leave()]

    def _extend_leave(self, now: float, input: StopExtended) -> list[Effect]:
        if "leave" in self._timers:
            self._timers["leave"] = max(
                self._timers["leave"], now + input.seconds + self.leave_delay + LEAVE_TIMEOUT_SECONDS
            )
        return []

    def _on_left(self, now: float, _input: Left | None = None) -> list[Effect]:
        # Both the result and the timeout lead here. `_stop_all` clears the timer, so only the first of them counts.
        return self._stop_all(now, self._after_leave, self._keep_processes) if "leave" in self._timers else []

    def _stop_all(self, now: float, after: tuple[State, str], keep: bool = False) -> list[Effect]:
        self._after_leave, self._rejoin_delay, self._keep_processes = after, 0.0, keep
        self._timers.clear()
        self._start_queue = []
        closed = tuple(sorted(self.ready))
        self.ready.clear()
        entered = [self._enter("leaving", after[1])] if self.state != "leaving" else []
        return [*entered, *([CloseFunctions(closed)] if closed else []), *self._stop_next(now)]

    def _stop_next(self, now: float) -> list[Effect]:
        """Stop the newest component, or go on to the state in `_after_leave` if none is left."""
        if self.running:
            name = self.running[-1]
            return [StopComponent(name, STOP_TIMEOUT_SECONDS, self._keeps_process(name))]
        state, reason = self._after_leave
        if state == "undefined":
            assert self.verdict is not None and self.verdict.scenario in (2, 4)
            return [EraseLocal(self.verdict)]
        if state == "checking":
            return self._join(now, self._is_server, self._next_boot_id)
        if state == "failed" and self._rejoin_delay:
            self._timers["rejoin"] = now + self._rejoin_delay
        return [self._enter(state, reason)]

    def _keeps_process(self, name: str) -> bool:
        """Return whether the process of the component `name` stays alive when the component stops.

        In a move to another cluster, all processes stay. In a rejoin, only those of the core components (`_plan.order`)
        stay, which saves time while the node's leases are running out. A controller's process must then end, because a
        change that hangs in it could take effect after the node has lost the right to make changes.
        """
        if self.is_rejoining:
            return name in self._plan.order
        return self._keep_processes  # This flag is set for a move.

    def _on_component_stopped(self, now: float, input: ComponentStopped) -> list[Effect]:
        if not self.running or self.running[-1] != input.name:
            return []
        self.running.pop()
        self._started.discard(input.name)
        return self._stop_next(now)

    def _on_erased(self, _now: float, _input: Erased) -> list[Effect]:
        return [self._enter("undefined", self._after_leave[1])]

    def _on_online_while_leaving(self, _now: float, input: OnlineRequested) -> list[Effect]:
        # The node's data is about to be erased, so there will be no cluster to join.
        if self._after_leave[0] == "undefined":
            return []
        self._after_leave, self._next_boot_id, self._is_server = (
            ("checking", "online requested"),
            input.boot_id,
            input.server,
        )
        return [PersistOffline(False)]

    def _on_offline_while_offline(self, _now: float, input: OfflineRequested) -> list[Effect]:
        return [PersistOffline(True)] if input.operator else []

    def _on_undefined(self, _now: float, _input: Undefined) -> list[Effect]:
        self._timers.clear()
        return [self._enter("undefined")]

    def _on_offline_while_leaving(self, _now: float, input: OfflineRequested) -> list[Effect]:
        # The request cancels a planned rejoin, but not a pending erasure.
        if self._after_leave[0] != "undefined":
            self._after_leave = ("offline", input.reason)
        return [PersistOffline(True)] if input.operator else []

    # --- timers and helpers -----------------------------------------------------------------------------------

    def _fire_timers(self, now: float) -> list[Effect]:
        effects: list[Effect] = []
        for name in sorted(name for name, deadline in self._timers.items() if deadline <= now):
            if name not in self._timers:
                # An earlier timer of this round has cancelled it.
                continue
            if name.startswith("restart "):
                del self._timers[name]
                effects.append(StartComponent(name.removeprefix("restart ")))
            elif name == "read":
                del self._timers[name]
                effects += [ReadGlobal()] if "registry.reads" in self.ready else []
            elif name == "verdict":
                # The identity check has no result yet. An undefined node may be unable to read the registry at all, so
                # other nodes are asked.
                self._status_query_delay = backoff(self._status_query_delay, STATUS_QUERY_BACKOFF_SECONDS[1], 1)
                self._timers[name] = now + self._status_query_delay
                # A first read that is merely slow will also show whether this node is still defined. Asking other
                # nodes meanwhile would only add to the registry's load.
                if self.verdict is not None or "registry.reads" not in self.ready:
                    effects.append(QueryDefinitionStatus())
            elif name == "replace" and self.verdict is not None and self.verdict.original is not None:
                del self._timers[name]
                effects.append(ReplaceIdentity(self.verdict.original))
            elif name == "controllers":
                effects += self._maybe_discover(now)
            elif name == "discovery":
                effects += self._on_discovery_done(now)
            elif name == "announce":
                del self._timers[name]
                effects.append(Announce())
            elif name == "leave":
                effects += self._on_left(now)
            elif name == "rejoin":
                del self._timers[name]
                effects.append(Rejoin())
        return effects

    def _enter(self, state: State, reason: str = "") -> StateChanged:
        self.state, self.reason = state, reason
        return StateChanged(state, reason)

    def _ignore(self, _now: float, _input: Any) -> list[Effect]:
        return []


_Handler = Callable[[NodeMachine, float, Any], list[Effect]]
_ACTIVE: tuple[State, ...] = ("checking", "starting", "configuring", "online")


def _row(handlers: dict[tuple[State, ...], _Handler], *, ignored_in: tuple[State, ...] = ()) -> dict[State, _Handler]:
    """Return an input's handler for each state. In the states `ignored_in`, it has arrived too late to matter."""
    row: dict[State, _Handler] = dict.fromkeys(ignored_in, NodeMachine._ignore)
    row.update({state: handler for states, handler in handlers.items() for state in states})
    return row


_M = NodeMachine
_TRANSITIONS: dict[type[Any], dict[State, _Handler]] = {
    Started: _row({("new",): _M._on_started}),
    Defined: _row({IDLE_STATES: _M._on_online_requested}, ignored_in=(*_ACTIVE, "leaving")),
    OnlineRequested: _row(
        {IDLE_STATES: _M._on_online_requested, ("leaving",): _M._on_online_while_leaving}, ignored_in=_ACTIVE
    ),
    OfflineRequested: _row(
        {
            (*_ACTIVE, "failed"): _M._on_offline_requested,
            ("leaving",): _M._on_offline_while_leaving,
            ("offline",): _M._on_offline_while_offline,
        },
        ignored_in=("undefined",),
    ),
    Switch: _row({(*IDLE_STATES, *_ACTIVE): _M._on_switch, ("leaving",): _M._on_switch_while_leaving}),
    Undefined: _row({IDLE_STATES: _M._on_undefined}),
    Removed: _row(
        {("starting", "configuring", "online"): _M._on_removed}, ignored_in=(*IDLE_STATES, "checking", "leaving")
    ),
    CloneDetected: _row(
        {("starting", "configuring", "online"): _M._on_clone_detected}, ignored_in=(*IDLE_STATES, "checking", "leaving")
    ),
    JoinRefused: _row(
        {("checking", "starting", "configuring"): _M._on_join_refused}, ignored_in=(*IDLE_STATES, "online", "leaving")
    ),
    ComponentStarted: _row({_ACTIVE: _M._on_component_started}, ignored_in=(*IDLE_STATES, "leaving")),
    ComponentFailed: _row({_ACTIVE: _M._on_component_exited}, ignored_in=(*IDLE_STATES, "leaving")),
    ComponentExited: _row({_ACTIVE: _M._on_component_exited}, ignored_in=(*IDLE_STATES, "leaving")),
    ComponentStopped: _row({("leaving",): _M._on_component_stopped}, ignored_in=(*IDLE_STATES, *_ACTIVE)),
    FunctionReady: _row({_ACTIVE: _M._on_function_ready}, ignored_in=(*IDLE_STATES, "leaving")),
    GlobalRead: _row({("checking",): _M._on_global_read}, ignored_in=(*IDLE_STATES, *_ACTIVE, "leaving")),
    IdentityReplaced: _row({_ACTIVE: _M._on_identity_replaced}, ignored_in=(*IDLE_STATES, "leaving")),
    ControllersRequested: _row(
        {("starting", "configuring", "online"): _M._on_controllers_requested},
        ignored_in=(*IDLE_STATES, "checking", "leaving"),
    ),
    ControllersReady: _row({_ACTIVE: _M._on_controllers_ready}, ignored_in=(*IDLE_STATES, "leaving")),
    DiscoveryDone: _row({("configuring",): _M._on_discovery_done}, ignored_in=(*IDLE_STATES, *_ACTIVE, "leaving")),
    Announced: _row({("configuring", "online"): _M._on_announced}, ignored_in=(*IDLE_STATES, *_ACTIVE, "leaving")),
    Left: _row({("leaving",): _M._on_left}, ignored_in=(*IDLE_STATES, *_ACTIVE)),
    StopExtended: _row({("leaving",): _M._extend_leave}, ignored_in=(*IDLE_STATES, *_ACTIVE)),
    Erased: _row({("leaving",): _M._on_erased}),
}
