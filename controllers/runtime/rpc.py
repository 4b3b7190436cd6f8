"""The RPC service of one controller, `controller.<name>`.

It validates arguments and results, redacts sensitive attributes and runs one discovery at a time. A controller that
failed to load is still served, and its methods report the reason.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial, update_wrapper
from itertools import batched
from typing import Any

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.middleware import Message
from covey.bus.rpc.services.service import Request, Seconds, verb
from covey.config.secrets.known_secrets import scrub
from covey.controllers.api.abilities import Preview, Previewable, Proposal, Restorable, SavePoint
from covey.controllers.api.base import MAX_RESOURCES, Controller, Resource
from covey.controllers.api.partial_discovery import Undiscovered
from covey.controllers.api.replication import TIMEOUT_SECONDS, InstanceStatus, Replicable
from covey.controllers.commands.process_tags import tagging_commands
from covey.controllers.schema.classes import ClassDescription, to_wire
from covey.controllers.schema.code_values import arguments_for_code, attributes_for_code
from covey.controllers.schema.conformance import (
    Duplicate,
    Violation,
    check_reported,
    check_result,
    checked_arguments,
    checked_changes,
    checked_definition,
    checked_key,
    redact_attributes,
    unknown_action_error,
)
from covey.controllers.schema.key_notation import key_text
from covey.controllers.schema.queries import AssignedResource
from covey.controllers.schema.secret_tracking import fields_showing_secrets, register_secrets
from covey.controllers.schema.values import format_value
from covey.errors import (
    ConnectionLost,
    CoveyError,
    Failed,
    NoDaemon,
    NoService,
    OtherKey,
    PluginError,
    ResourceNotFound,
    Retry,
    ServiceDied,
    Timeout,
    Unsupported,
)
from covey.plugins import log_handlers
from covey.plugins.tracebacks import PluginRoot, format_traceback_tail
from msgspec import UNSET

from .acting import Acting
from .binding import BoundController
from .executor import ABANDONED_CHECK_INTERVAL_SECONDS, Executor
from .interface import (
    ControllerStatus,
    DiscoveryPage,
    Profile,
    PushedReports,
    ReportedAttributes,
    ReportedPreview,
    ReportedResult,
    RunningOperation,
)
from .inventory import Inventory, ResourceKey
from .lifecycle import VALIDATION_SECONDS, Lifecycle
from .operations import Operations
from .previews import collect_previews
from .tasks import TaskFailure

log = logging.getLogger(__name__)

DISCOVER_TIMEOUT_SECONDS = 10.0

CALL_TIMEOUT_SECONDS = 10.0
"""The default timeout of a read or a change."""

REPLY_MARGIN_SECONDS = 0.2
"""How long before the caller's deadline a call is abandoned, which leaves time to report where it hung."""

OUTAGE_ERRORS = (ConnectionLost, NoDaemon, NoService, ServiceDied, Timeout)
"""A service that a controller has called is away. That is no bug, so it is logged without a traceback."""

FAILURE_LOG_PERIOD_SECONDS = 600.0

MAX_PAGE_RESOURCES = 1000
"""Maximum resources in one page of a discovery, and in one response of `reports`."""

MAX_PAGE_BYTES = 2 * 1024 * 1024
"""Size at which a page ends early."""

MAX_CONCURRENT_SAVES = 16
"""The resources that are saved at once. As many are changed at once afterwards."""

MAX_FINDINGS = 100
"""Maximum findings per page, beyond the first for each class, attribute and code."""


def _work[Function: Callable[..., Any]](function: Function) -> Function:
    """Mark a method that asks for an action or a change. The others are supervision, which no middleware may refuse."""
    function.__covey_work__ = True  # type: ignore[attr-defined]
    return function


def is_controller_work(message: Message) -> bool:
    """Return whether a message is for a controller's method that middleware wraps."""
    service, _, method = message.topic.rpartition(".")
    return service.startswith("controller.") and hasattr(getattr(ControllerService, method, None), "__covey_work__")


class ControllerService:
    """The RPC methods of one controller. If it could not be loaded, `reason` explains why."""

    def __init__(
        self,
        name: str,
        node: Callable[[], int],
        *,
        root: PluginRoot | None = None,
        operations: Operations | None = None,
        executor: Executor | None = None,
    ) -> None:
        self.name = name
        self.reason = self.detail = ""
        self.operations = operations or Operations(name)
        self.acting = Acting(name)
        self.acting.on_deadline = self._stop_acting
        self._cluster_classes: list[str] = []
        self._only_acts = False  # Whether all classes are cluster-scoped.
        self._stopping_tasks: asyncio.Task[None] | None = None
        self.loggers: tuple[str, ...] = ()
        """The loggers that only this controller uses."""
        self._log_level: log_handlers.Level = "default"
        self._unsupported: list[Violation] = []  # As of the last discovery.
        self._logged_failures: deque[tuple[str, float]] = deque(maxlen=MAX_FINDINGS)
        self._revision = ""
        self._options_digest = ""
        self._node = node
        self._root = root or PluginRoot(name)
        self._bound: BoundController | None = None
        self._controller: Controller | None = None
        self._executor = executor
        self._attached = asyncio.Event()
        self._discovery_lock = asyncio.Lock()
        self._discover_deadline: float | None = None
        self._pages: Iterator[DiscoveryPage] = iter(())

    def attach(
        self,
        bound: BoundController,
        controller: Controller,
        executor: Executor,
        poll: float | None = None,
        revision: str = "",
        options_digest: str = "",
    ) -> None:
        """Begin to serve the loaded controller. Until then, every method raises."""
        self._bound, self._controller, self._executor = bound, controller, executor
        self._revision = revision
        self._options_digest = options_digest
        self._inventory = Inventory(bound.description, self._node, poll)
        self._cluster_classes = [cls.name for cls in bound.classes if cls.cluster_scoped]
        self._only_acts = bool(bound.classes) and all(cls.cluster_scoped for cls in bound.classes)
        self._lifecycle = Lifecycle(self.name, controller, executor, self.acting, self._only_acts)
        self.reason = self.detail = ""
        self._attached.set()

    @property
    def task_failures(self) -> list[TaskFailure]:
        """The failures of the background tasks that are down."""
        return [] if self._controller is None else self._lifecycle.task_failures

    # --- RPC methods ----------------------------------------------------------------------------------------

    @verb(Role.OPERATOR, read_only=True)
    async def status(self) -> ControllerStatus:
        """Return the controller's state, classes and failure details."""
        classes = [description.name for description in self._bound.classes] if self._bound else []
        failures = [TaskFailure(self.reason, self.detail), *self.task_failures]
        reason = "; ".join(failure.reason for failure in failures if failure.reason)
        detail = "\n".join(failure.detail for failure in failures if failure.detail)
        state = "failed" if reason else "running"
        return ControllerStatus(self.name, state, scrub(reason), detail, classes)

    @verb(Role.OPERATOR, read_only=True)
    async def classes(self) -> list[dict[str, Any]]:
        """Return the controller's class descriptions."""
        return [to_wire(description) for description in self._require_loaded()[0].classes]

    @verb(Role.COMPONENT, routine="checks")
    async def revision(self, *, cls: str = "") -> str:
        """Return a digest of the code, secrets and description files with which the controller or `cls` was loaded."""
        if cls:
            self._require_loaded()
            return self._lifecycle.class_revision(cls) or self._revision
        return self._revision

    @verb(Role.COMPONENT)
    async def log_level(self, *, level: log_handlers.Level | None = None) -> str:
        """Return the controller's log level, after changing it to `level` if that is given."""
        if level is not None:
            log_handlers.override_level(self.loggers, level)
            self._log_level = level
        return self._log_level

    @verb(Role.COMPONENT)
    async def profile(self) -> Profile:
        """Return how to call this controller, and a digest of its options."""
        executor = self._require_loaded()[2]
        self._discover_deadline = await self._lifecycle.discovery_deadline(CALL_TIMEOUT_SECONDS)
        pushes = self._lifecycle.reports is not None
        setup_hooks = self._lifecycle.pending_setup_hooks
        return Profile(self._discover_deadline, pushes, executor.single_threaded, setup_hooks, self._options_digest)

    @verb(Role.COMPONENT)
    async def act(self, *, token: int, deadline: float) -> bool:
        """Allow calls for the cluster-scoped classes until `deadline` on the lease clock.

        Return whether a change that outlasts it would be stopped.
        """
        self._require_loaded()
        is_new = token != self.acting.fencing_token()
        self.acting.grant(token, deadline)
        if is_new:
            self._inventory.forget_classes(self._cluster_classes)
        return self.acting.may_end_process

    @verb(Role.COMPONENT)
    async def resign(self, *, deadline: float) -> None:
        """Begin no further call for the cluster-scoped classes, and return once no change and no actor task runs."""
        self._require_loaded()
        self.acting.resign(deadline)
        await self._lifecycle.stop_actor_tasks()
        await self.acting.wait_until_idle()

    @verb(Role.COMPONENT, routine="checks")
    async def discover(self, request: Request, *, paged: bool = False) -> DiscoveryPage:
        """Return the resources as `found: [{class, id, key, attributes}]`, with `findings` for discarded values.

        An invalid key discards the resource. An invalid attribute discards only that attribute. With `paged`, the
        response may have `more: true`, and `next_page` returns the rest.
        """
        self._require_loaded()
        unsupported: list[Violation] = []  # Why this host can have no resources.
        deadline = _limit_timeout(self._discover_deadline or DISCOVER_TIMEOUT_SECONDS, request)
        async with self._discovery_lock:
            token = self.acting.fencing_token() if self.acting.may_begin else 0
            outstanding = self.operations.list_outstanding()
            try:
                result = await self._call_discover(deadline)
                failures = [
                    self._inventory.check_undiscovered(item) for item in result if isinstance(item, Undiscovered)
                ]
            except Unsupported as error:
                result, failures, unsupported = [], [], [Violation(error.code, error.message, error.hint)]
            except CoveyError as error:
                self._record_discovery_failure(error)
                raise
        self.reason = "; ".join(dict.fromkeys(failure["message"] for failure in failures))
        self.detail = ""
        if self.reason:
            log.warning("controller %s: partial discovery: %s", self.name, self.reason)
        found = [item for item in result if not isinstance(item, Undiscovered)]
        if not token or token != self.acting.fencing_token():  # The code may have skipped the cluster's classes.
            found = [item for item in found if getattr(item, "class_name", "") not in self._cluster_classes]
            skipped = [Undiscovered(cls, "this node is not the actor") for cls in self._cluster_classes]
            failures += map(self._inventory.check_undiscovered, skipped)
        if unsupported != self._unsupported:  # A host's lack of support lasts, so it is logged only once.
            self._unsupported = unsupported
            self._log_violations(unsupported)
        pages = self._iter_pages(found, failures, paged)
        if paged:
            self._pages = pages
        return msgspec.structs.replace(next(pages), outstanding=outstanding or UNSET)

    @verb(Role.COMPONENT, routine="checks")
    async def next_page(self) -> DiscoveryPage:
        """Return the next page of the last paged discovery."""
        page = next(self._pages, None)
        if page is None:
            raise Failed("discover: there is no further page")
        return page

    @verb(Role.COMPONENT, long_poll=True)
    async def reports(self, *, wait: Seconds = 0.0) -> PushedReports:
        """Wait for pushed `reports: [{what, class, id, key, attributes}]`. `lost` calls for a discovery.

        `task_failure` says why background tasks are down. `reread` means that pushed values may have expired.
        """
        self._require_loaded()
        queue = self._lifecycle.reports
        if queue is None:
            raise Unsupported(f"the controller {self.name} has no set-up hook that takes a reporter")
        await queue.wait(wait)
        taken, lost = queue.take(MAX_PAGE_RESOURCES)
        violations: list[Violation] = []
        entries = [self._inventory.record_report(report, violations) for report in taken]
        return PushedReports(
            reports=[entry for entry in entries if entry],
            findings=self._report_violations(violations),
            lost=lost,
            task_failure="; ".join(failure.reason for failure in self.task_failures),
            reread=queue.take_task_change(),
        )

    @verb(Role.OPERATOR, routine="checks")
    async def read(
        self,
        request: Request,
        *,
        cls: str,
        key: dict[str, Any],
        stored: dict[str, Any] | None = None,
        probe: bool = False,
    ) -> ReportedAttributes:
        """Return a resource's current `attributes`, with `findings` for discarded values.

        Here and in the methods that change a resource, `stored` holds the persistent values that the Resource Manager
        knows. It is ignored unless a component sends it. Below the role admin, only discovered keys can be read.
        """
        _, controller, executor = self._require_loaded()
        description = self._find_class(cls)
        # A controller runs as the daemon's user, and may take a key for a path or put it in a command.
        if request.role < Role.ADMIN and not self._inventory.has_found(description, key):
            raise ResourceNotFound(f"no {cls} with this key has been discovered", f"see `covey resource ls {cls}`")
        resource = self._inventory.resource(description, key, stored if request.role >= Role.COMPONENT else None)
        resource = replace(resource, probe=True) if probe else resource
        deadline = _limit_timeout(self._inventory.deadline(resource) or CALL_TIMEOUT_SECONDS, request)
        await self._prepare_call(cls, deadline)
        with self._logging_errors():
            result = await executor.exclusive((cls, resource.id), controller.read, resource, deadline=deadline)
        register_secrets(description.secret_attributes, result, "controller")
        valid, violations = check_reported(description, {} if result is None else result)
        violations += self._inventory.find_expired(description, resource, valid)
        return ReportedAttributes(redact_attributes(description, valid), _as_findings(violations))

    @verb(Role.COMPONENT)
    async def validate(self, request: Request, *, cls: str, items: list[AssignedResource]) -> list[str]:
        """Return why the controller would reject each of these declared resources, or an empty string."""
        description = self._find_class(cls)
        resources = [self._inventory.as_declared(description, item) for item in items]
        if description.cluster_scoped:
            self.acting.require()
        with self._logging_errors():
            return await self._lifecycle.validate(resources, _limit_timeout(VALIDATION_SECONDS, request))

    @verb(Role.COMPONENT)
    async def can_undefine(self, *, cls: str) -> bool:
        """Return whether the controller implements `undefine` for a class."""
        name = self._find_class(cls).name  # This raises if the controller has not loaded.
        return self._lifecycle.can_undefine(name)

    @verb(Role.COMPONENT)
    @_work
    async def set(
        self,
        request: Request,
        *,
        cls: str,
        key: dict[str, Any],
        values: dict[str, Any],
        stored: dict[str, Any] | None = None,
    ) -> ReportedAttributes:
        """Set writable attributes and return the resulting `attributes` and `findings`."""
        description = self._find_class(cls)
        checked = checked_changes(description, values)
        resource = self._inventory.resource(description, key, stored)
        return await self._apply_change(request, "set", description, resource, checked)

    @verb(Role.COMPONENT)
    @_work
    async def define(
        self, request: Request, *, cls: str, key: dict[str, Any], values: dict[str, Any]
    ) -> ReportedAttributes:
        """Create a resource and return the resulting `attributes` and `findings`."""
        description = self._find_class(cls)
        key, checked = checked_definition(description, {**values, **key})
        resource = self._inventory.resource(description, key)
        return await self._apply_change(request, "define", description, resource, checked)

    @verb(Role.COMPONENT)
    @_work
    async def undefine(
        self, request: Request, *, cls: str, key: dict[str, Any], stored: dict[str, Any] | None = None
    ) -> ReportedAttributes:
        """Remove a resource. The returned `attributes` and `findings` are empty."""
        controller = self._require_loaded()[1]
        description = self._find_class(cls)
        resource = replace(self._inventory.resource(description, key, stored), headers=request.headers)
        deadline = _limit_timeout(description.change_deadline or CALL_TIMEOUT_SECONDS, request)
        await self._operate("undefine", controller.undefine, resource, deadline=deadline)
        self._inventory.forget(resource)
        return ReportedAttributes({})

    @verb(Role.COMPONENT)
    async def save(self, request: Request, *, cls: str, items: list[AssignedResource], point: SavePoint) -> list[str]:
        """Save resources, each with its stored values. Return why that has failed for each, or an empty string."""
        description = self._find_class(cls)
        controller = self._require_restorable()
        deadline = _limit_timeout(description.copy_deadline, request)

        async def save_one(item: AssignedResource) -> str:
            resource = self._inventory.resource(description, item.key, item.values)
            try:
                await self._operate("save", controller.save, resource, point, deadline=deadline)
            except (Failed, PluginError, Timeout) as error:
                return scrub(error.message)
            return ""

        at_once = 1 if self._require_loaded()[2].single_threaded else MAX_CONCURRENT_SAVES
        failures = []
        for batch in batched(items, at_once):
            # No save may still be running when the caller learns of an error and tries again.
            for outcome in await asyncio.gather(*map(save_one, batch), return_exceptions=True):
                if isinstance(outcome, BaseException):
                    raise outcome
                failures.append(outcome)
        return failures

    @verb(Role.COMPONENT)
    async def restore(
        self, request: Request, *, cls: str, key: dict[str, Any], point: SavePoint, stored: dict[str, Any] | None = None
    ) -> ReportedAttributes:
        """Restore a saved resource. The returned `attributes` are null if it no longer exists."""
        description = self._find_class(cls)
        controller = self._require_restorable()
        resource = self._inventory.resource(description, key, stored)
        deadline = _limit_timeout(description.copy_deadline, request)
        result = await self._operate("restore", controller.restore, resource, point, deadline=deadline)
        self._inventory.forget(resource)
        if result is None:
            return ReportedAttributes(None)
        register_secrets(description.secret_attributes, result, "controller")
        valid, violations = check_reported(description, result)
        self._inventory.record_change(description, resource, valid)
        return ReportedAttributes(redact_attributes(description, valid), _as_findings(violations))

    @verb(Role.COMPONENT)
    async def has_removal_copy(self, request: Request, *, cls: str, items: list[AssignedResource]) -> list[bool | None]:
        """Return for each item whether it has that copy, or null if unknown. The list ends early after a timeout."""
        description = self._find_class(cls)
        controller = self._require_restorable()
        resources = [self._inventory.as_declared(description, item) for item in items]
        outcomes = await self._ask_about_each(request, cls, controller.has_removal_copy, resources)
        return [outcome if isinstance(outcome, bool) else None for outcome in outcomes]

    @verb(Role.COMPONENT)
    async def preview(
        self,
        request: Request,
        *,
        cls: str,
        items: list[AssignedResource],
        declared: list[AssignedResource],
        is_removal: bool = False,
        wants_attributes: bool = False,
        wants_diffs: bool = False,
    ) -> list[ReportedPreview]:
        """Return what the controller expects of each of the `items`. The list ends early if the time runs out."""
        description = self._find_class(cls)
        controller = self._require_loaded()[1]
        if not isinstance(controller, Previewable):
            raise Unsupported(f"the controller {self.name} does not implement covey.Previewable")
        proposal = Proposal(
            is_removal=is_removal,
            declared=[self._inventory.as_declared(description, item) for item in declared],
            wants_attributes=wants_attributes,
            wants_diffs=wants_diffs,
        )
        resources = [self._inventory.as_declared(description, item) for item in items]
        outcomes = await self._ask_about_each(request, cls, controller.preview, resources, proposal)
        return [self._report_preview(description, outcome) for outcome in outcomes]

    @verb(Role.COMPONENT)
    @_work
    async def action(
        self,
        request: Request,
        *,
        cls: str,
        key: dict[str, Any],
        name: str,
        arguments: dict[str, Any] | None = None,
        stored: dict[str, Any] | None = None,
        run: str = "",
        below_admin: bool = False,
        process_tag: str = "",
    ) -> ReportedResult:
        """Run an action and return its `result`, with `findings` for discarded values.

        `run` identifies it for progress and cancellation. `secret_fields`, if present, names the result fields that
        taps and the action history must hide although they are not declared sensitive. `below_admin` means that a user
        without the role admin has chosen the arguments. Its commands get the `process_tag`.
        """
        bound, controller, _ = self._require_loaded()
        description = self._find_class(cls)
        declared = description.action(name)
        if declared is None:
            raise unknown_action_error(description, name)
        resource = replace(self._inventory.resource(description, key, stored), headers=request.headers)
        normalized = checked_arguments(description, declared, arguments or {})
        converted = arguments_for_code(description, declared, normalized)
        for form in (normalized, converted):
            register_secrets(declared.arguments, form, "caller")
        if below_admin:
            self._lifecycle.check_untrusted_arguments(resource, name, normalized)
        deadline = _limit_timeout(self._inventory.deadline(resource, name) or declared.deadline, request)
        if bound.describes:
            operation = self._operate(name, controller.run, resource, name, converted, run=run, deadline=deadline)
        else:
            method = getattr(controller, bound.actions[cls, name])
            method = update_wrapper(partial(method, **converted), method)
            operation = self._operate(name, method, resource, run=run, deadline=deadline)
        with tagging_commands(process_tag):
            result = await operation
        register_secrets(declared.result, result, "controller")
        valid, violations = check_result(description, declared, result)
        return ReportedResult(valid, _as_findings(violations), fields_showing_secrets(declared, valid) or UNSET)

    @verb(Role.COMPONENT)
    async def running(self) -> list[RunningOperation]:
        """List the actions and changes in progress as `{id, class, key, action, seconds}`."""
        return self.operations.running()

    @verb(Role.COMPONENT)
    async def cancel(self, *, run: str) -> None:
        """Ask a running action to stop."""
        self.operations.cancel(run)

    @verb(Role.COMPONENT)
    async def drain(self, *, wait: Seconds = 0.0, hold: Seconds = 30.0) -> list[RunningOperation]:
        """Refuse new actions and changes, and return those that are still running after `wait` seconds.

        If none is, the controller can be stopped, and it keeps refusing for `hold` seconds.
        """
        return await self.operations.drain(wait, hold)

    async def replicate(
        self, method: str, *arguments: Any, cls: str, key: dict[str, Any], stored: dict[str, Any], run: str
    ) -> InstanceStatus | None:
        """Call a method of `Replicable`. This is no RPC method, since only failover may change an instance's role."""
        _, controller, executor = self._require_loaded()
        resource = self._inventory.resource(self._find_class(cls), key, stored)
        if not isinstance(controller, Replicable):
            raise Unsupported(f"the controller {self.name} does not implement covey.Replicable")
        function, deadline = getattr(controller, method), TIMEOUT_SECONDS[method]
        if method != "instance_status":
            await self._operate(method, function, resource, *arguments, run=run, deadline=deadline)
            return None
        await self._prepare_call(cls, deadline)
        with self._logging_errors():
            status = await executor.call(function, resource, deadline=deadline)
        try:
            return msgspec.convert(msgspec.to_builtins(status), InstanceStatus)
        except (TypeError, msgspec.ValidationError) as error:
            raise PluginError(f"instance_status: returned an invalid status: {error}", _bug_hint(self.name)) from None

    async def close(self) -> list[CoveyError]:
        """Run the controller's tear-down hooks and return their failures."""
        self.acting.resign(math.inf)
        return [] if self._controller is None else await self._lifecycle.tear_down()

    async def wait_until_broken(self) -> str:
        """Wait until the controller's process must be restarted, and return the reason."""
        await self._attached.wait()
        return await self._require_loaded()[2].wait_until_broken()

    async def wait_until_hung(self, patience: float) -> str:
        """Wait until a call hangs and a restart would cut no operation short, and return the reason."""
        assert self._executor is not None
        while True:
            reason = await self._executor.find_hang(patience)
            if self.operations.close_if_idle():
                if not self.acting.may_end_process:
                    self._executor.kill_awaited_processes()
                return reason
            await asyncio.sleep(ABANDONED_CHECK_INTERVAL_SECONDS)

    # --- helpers --------------------------------------------------------------------------------------------

    def _require_loaded(self) -> tuple[BoundController, Controller, Executor]:
        if self._bound is None or self._controller is None or self._executor is None:
            raise PluginError(self.reason, f"run `covey plugin why {self.name}` for details")
        return self._bound, self._controller, self._executor

    def _find_class(self, name: str) -> ClassDescription:
        bound = self._require_loaded()[0]
        cls = bound.description.get(name)
        if cls is None:
            known = ", ".join(description.name for description in bound.classes)
            raise ResourceNotFound(f"the controller {self.name} has no class {name!r}", f"available: {known}")
        return cls

    async def _prepare_call(self, cls: str, deadline: float) -> None:
        """Set the controller up for a call about a class. Raises Retry if only another node may make that call."""
        if cls not in self._cluster_classes:
            await self._lifecycle.set_up(deadline)
            return
        self.acting.require()
        await self._lifecycle.set_up(deadline)
        self.acting.require()  # The set-up may have outlasted the grant.

    async def _call_discover(self, deadline: float) -> Collection[Any]:
        """Return what the controller's code discovers. It is not called if it could find only another node's work."""
        _, controller, executor = self._require_loaded()
        self._inventory.begin_discovery()
        if self._only_acts and not self.acting.may_begin:
            return []
        await self._lifecycle.set_up(deadline)
        if self._only_acts and not self.acting.may_begin:  # The set-up has outlasted the grant.
            return []
        clock = asyncio.get_running_loop().time
        ends_at = clock() + deadline
        result = await executor.call(controller.discover, deadline=deadline)
        if not isinstance(result, (list, tuple, set, frozenset)):
            raise PluginError(f"discover: returned {format_value(result)}, not resources", _bug_hint(self.name))
        if len(result) > MAX_RESOURCES:
            text = f"discover: found {len(result)} resources, the limit is {MAX_RESOURCES}"
            raise Failed(text, "report fewer, coarser resources")
        if check := self._lifecycle.secret_check:
            await self._inventory.check_secrets(
                result, lambda *arguments: executor.call(check, *arguments, deadline=max(ends_at - clock(), 0))
            )
        return result

    def _stop_acting(self) -> None:
        self.operations.cancel_classes(self._cluster_classes, "was cancelled because its node is no longer the actor")
        self._stopping_tasks = asyncio.create_task(self._lifecycle.stop_actor_tasks())

    def _require_restorable(self) -> Restorable:
        controller = self._require_loaded()[1]
        if not isinstance(controller, Restorable):
            raise Unsupported(f"the controller {self.name} does not implement covey.Restorable")
        return controller

    async def _ask_about_each(
        self, request: Request, cls: str, method: Callable[..., Any], resources: list[Resource], *arguments: object
    ) -> list[object]:
        """Return the outcomes of a method that changes nothing, for as many resources as the request has time for."""
        executor = self._require_loaded()[2]
        clock = asyncio.get_running_loop().time
        ends_at = clock() + _limit_timeout(CALL_TIMEOUT_SECONDS, request)
        try:
            await self._prepare_call(cls, ends_at - clock())
        except Timeout:
            return []
        return await collect_previews(executor, method, resources, *arguments, deadline=ends_at - clock())

    def _report_preview(self, description: ClassDescription, preview: object) -> ReportedPreview:
        """Validate what the controller's `preview` has returned or raised for one resource. Raises PluginError."""
        if isinstance(preview, Retry):
            return ReportedPreview(warnings=[f"it could not be checked: {scrub(preview.message)}"])
        if isinstance(preview, Failed):
            return ReportedPreview(failure=scrub(preview.message))
        if not isinstance(preview, Preview):
            raise PluginError(f"preview: returned {format_value(preview)}, not a covey.Preview", _bug_hint(self.name))
        attributes = None
        if preview.attributes is not None:
            register_secrets(description.secret_attributes, preview.attributes, "controller")
            valid, _ = check_reported(description, preview.attributes)
            attributes = redact_attributes(description, valid)
        diffs = {name: [scrub(str(line)) for line in lines] for name, lines in preview.diffs.items()}
        warnings = [scrub(str(warning)) for warning in preview.warnings]
        return ReportedPreview(
            attributes,
            diffs,
            warnings,
            stays=scrub(preview.stays),
            is_created=preview.is_created,
            loss=scrub(preview.loss),
        )

    async def _apply_change(
        self,
        request: Request,
        name: str,
        description: ClassDescription,
        resource: Resource,
        values: dict[str, Any],
    ) -> ReportedAttributes:
        deadline = _limit_timeout(description.change_deadline or CALL_TIMEOUT_SECONDS, request)
        resource = replace(resource, headers=request.headers)
        converted = attributes_for_code(description, values)
        for form in (values, converted):
            register_secrets(description.secret_attributes, form, "caller")
        result = await self._operate(name, getattr(self._controller, name), resource, converted, deadline=deadline)
        register_secrets(description.secret_attributes, result, "controller")
        valid, violations = check_reported(description, {} if result is None else result)
        if name == "define":
            _require_same_key(description, checked_key(description, dict(resource.key)), valid)
        self._inventory.record_change(description, resource, values | valid)
        return ReportedAttributes(redact_attributes(description, valid), _as_findings(violations))

    async def _operate(
        self, name: str, method: Callable[..., Any], resource: Resource, *arguments: Any, run: str = "", deadline: float
    ) -> Any:
        executor = self._require_loaded()[2]
        await self._prepare_call(resource.class_name, CALL_TIMEOUT_SECONDS)
        if resource.class_name in self._cluster_classes:
            method = self.acting.guard(method)
        with self._logging_errors():
            return await self.operations.call(
                executor, method, resource, *arguments, name=name, run=run, deadline=deadline
            )

    @contextmanager
    def _logging_errors(self) -> Iterator[None]:
        try:
            yield
        except PluginError as error:
            self._log_error(error.message, self._format_traceback(error))
            raise
        except (Failed, Timeout) as error:
            # Each poll of a broken resource repeats its failure, which is logged only once in each period.
            failure = error.message, asyncio.get_running_loop().time() // FAILURE_LOG_PERIOD_SECONDS
            if failure not in self._logged_failures:
                self._logged_failures.append(failure)
                self._log_error(error.message)
            raise

    def _log_error(self, message: str, trace: str = "") -> None:
        """Log an error. `covey plugin why` finds it by the prefix."""
        log.warning("controller %s: %s", self.name, message, extra={log_handlers.TRACEBACK: trace})

    def _log_violations(self, violations: list[Violation]) -> None:
        for violation in violations:
            log.warning("controller %s: %s: %s (%s)", self.name, violation.code, violation.message, violation.hint)

    def _iter_pages(self, items: list[Any], failures: list[dict[str, Any]], paged: bool) -> Iterator[DiscoveryPage]:
        """Validate a discovery page by page, so that neither a message nor a turn of the event loop gets too large."""
        seen: set[ResourceKey] = set()
        found: list[dict[str, Any]] = []
        violations: list[Violation] = []
        size = 0
        for item in items:
            if paged and (max(len(found), len(violations)) >= MAX_PAGE_RESOURCES or size >= MAX_PAGE_BYTES):
                yield DiscoveryPage(found, self._report_violations(violations), more=True)
                found, violations, size = [], [], 0
            if (entry := self._inventory.record_discovered(item, seen, violations)) is not None:
                found.append(entry)
                size += len(msgspec.msgpack.encode(entry))
        self._inventory.end_discovery(seen, failures)
        yield DiscoveryPage(found, [*_as_findings(self._unsupported), *self._report_violations(violations), *failures])

    def _report_violations(self, violations: list[Violation]) -> list[dict[str, str]]:
        """Log violations and return them as plain data, without endless repetitions of one kind."""
        kinds = {
            (violation.code, violation.class_name, violation.attribute): violation for violation in reversed(violations)
        }
        selected = list(dict.fromkeys([*violations[:MAX_FINDINGS], *kinds.values()]))
        self._log_violations(selected)
        # Each duplicate marks a resource that must be left alone, so none may be dropped.
        duplicates = [violation for violation in violations if isinstance(violation, Duplicate)]
        return _as_findings(list(dict.fromkeys([*selected, *duplicates])))

    def _record_discovery_failure(self, error: CoveyError) -> None:
        """Remember why discovery failed, for `covey plugin why`."""
        self.reason = error.message if error.message.startswith("discover") else f"discover: {error.message}"
        self.detail = self._format_traceback(error)
        self._log_error(self.reason, "" if isinstance(error, OUTAGE_ERRORS) else self.detail)

    def _format_traceback(self, error: CoveyError) -> str:
        return format_traceback_tail(error.__cause__ or error, self._root)


def _require_same_key(description: ClassDescription, given: dict[str, Any], returned: dict[str, Any]) -> None:
    """Raise OtherKey if `define` has returned another key, since no discovery will find the given one."""
    actual = {name: returned.get(name, given[name]) for name in description.key}
    if actual != given:
        message = f"{description.name} '{key_text(given)}' was created as '{key_text(actual)}'"
        spelled_out = ", ".join(f"{name}: {value}" for name, value in actual.items())
        raise OtherKey(f"{message}; declare it with {spelled_out}", key=actual)


def _as_findings(violations: list[Violation]) -> list[dict[str, str]]:
    return [violation.as_dict() for violation in violations]


def _limit_timeout(limit: float, request: Request) -> float:
    """Return `limit`, or the caller's remaining time less a margin if that is shorter."""
    return min(limit, max(request.budget - REPLY_MARGIN_SECONDS, request.budget / 2)) if request.budget > 0 else limit


def _bug_hint(name: str) -> str:
    return f"this is a bug in the controller {name}"
