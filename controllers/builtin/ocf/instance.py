"""One OCF resource. Its agent runs one action at a time.

Other actions take precedence over `monitor`: one that is still running after `BUSY_WAIT_SECONDS` is killed, so that a
hanging monitor cannot delay a stop.
"""

import logging
import threading
import time
from dataclasses import dataclass, field
from typing import Any

from covey.config.fields.field_types import read_secret_file
from covey.config.secrets.known_secrets import remember_secret, scrub
from covey.config.secrets.secret_text import has_credential
from covey.controllers.api.base import MAX_DEADLINE_SECONDS, Failed, Node, Resource, Retry
from covey.controllers.commands import subprocesses
from covey.errors import Cancelled

from . import exit_codes
from .agents import run_agent
from .metadata import ACTIONS, DEFAULT_TIMEOUT_SECONDS, Agent, is_sensitive
from .options import AgentOptions, OcfOptions
from .parameter_checks import check_parameters

log = logging.getLogger(__name__)

MAX_LOGGED_CHARACTERS = 2000
"""How much of the end of a failed action's standard error is logged."""

BUSY_WAIT_SECONDS = 2.0
"""How long an action waits for the one in progress."""

REPLY_MARGIN_SECONDS = 2.0
"""The time allowed for killing an agent and reporting that."""


@dataclass
class _Monitor:
    """A monitor in progress. Setting `abort` kills it, and `status` is its result."""

    abort: threading.Event = field(default_factory=threading.Event)
    status: dict[str, Any] | None = None


class Instance:
    """Runs the agent of one resource."""

    def __init__(self, name: str, agent: Agent, controller: OcfOptions, node: Node) -> None:
        self.agent = agent
        self.options: AgentOptions = controller.agents[name]
        self._name = name
        self._controller_options = controller
        self._node = node
        self._changed = threading.Condition()
        self._acting = False
        self._monitor: _Monitor | None = None
        self._state = ""
        """The state at the last monitor that exited, or "" until the first probe."""
        self.parameters = {name: value for name, value in self.options.parameters.items() if isinstance(value, str)}
        """The values for the agent, including those that were last read from files."""
        for parameter, value in self.parameters.items():
            if is_sensitive(parameter, self.options.sensitive) or has_credential(value):
                remember_secret(value, "option")

    def read_parameter_files(self) -> dict[str, str]:
        """Read the parameters that are kept in files, and return the reason for each one that has no value.

        A parameter keeps its last value if its file becomes unreadable, so that the resource can still be stopped.
        """
        errors = {}
        for name, value in self.options.parameters.items():
            try:
                if not isinstance(value, str):
                    self.parameters = {**self.parameters, name: read_secret_file(value.file)}
            except ValueError as error:
                if name not in self.parameters:
                    errors[name] = f"the parameter '{name}': {error}"
        return errors

    def deadline(self, action: str) -> float:
        """Return how long a call may take, including the wait for its turn."""
        return min(self._timeout(ACTIONS[action]) + BUSY_WAIT_SECONDS + REPLY_MARGIN_SECONDS, MAX_DEADLINE_SECONDS)

    def monitor(self, resource: Resource, wait_for_action: bool) -> dict[str, Any]:
        """Return the dynamic attributes. Raises Retry during an action, after a short wait if `wait_for_action`."""
        if errors := self._configuration_errors():
            code = exit_codes.NOT_INSTALLED if self.agent.unusable else exit_codes.NOT_CONFIGURED
            return exit_codes.failure_attributes(errors, code)
        with self._changed:
            self._changed.wait_for(
                lambda: self._monitor is None and not (wait_for_action and self._acting), BUSY_WAIT_SECONDS
            )
            if self._acting:
                raise self._busy_error()
            if (in_progress := self._monitor) is not None:  # Share its result; time may be too short for another.
                self._changed.wait_for(lambda: self._monitor is not in_progress)
                if in_progress.status is None:
                    raise self._busy_error()
                return in_progress.status
            monitor = self._monitor = _Monitor()
        try:
            monitor.status = self._run_monitor(resource, monitor.abort)
            return monitor.status
        finally:
            with self._changed:
                self._monitor = None
                self._changed.notify_all()

    def act(self, resource: Resource, action: str) -> None:
        """Run an action other than Monitor. Raises Failed, or Retry during another one."""
        if errors := self._configuration_errors():
            raise Failed(f"{action} of {self._name}: {errors}", "run `covey config check --deep`")
        name, deadline = ACTIONS[action], time.monotonic() + BUSY_WAIT_SECONDS
        with self._changed:
            if not self._changed.wait_for(lambda: not self._acting, BUSY_WAIT_SECONDS):
                raise self._busy_error()
            self._acting = True
            self._changed.wait_for(lambda: self._monitor is None, deadline - time.monotonic())
            if self._monitor is not None:
                self._monitor.abort.set()
                self._changed.wait_for(lambda: self._monitor is None)
        try:
            result = self._run_agent(resource, name, self._timeout(name))
        except Failed as error:
            hint = f"to allow longer, set `timeouts: {{{name}: …}}`" if error.details.get("timed_out") else error.hint
            raise Failed(f"{action} of {self._name}: {error.message}", hint, **error.details) from None
        finally:
            with self._changed:
                self._acting = False
                self._changed.notify_all()
        if not exit_codes.succeeded(name, result.code):
            if output := scrub(result.errors).strip():  # The agent's stated reason often omits the cause.
                log.warning(
                    "%s of %s failed; the agent printed: %s", action, self._name, output[-MAX_LOGGED_CHARACTERS:]
                )
            raise Failed(f"{action} of {self._name}: {exit_codes.format_exit_reason(result)}")

    def _run_monitor(self, resource: Resource, abort: threading.Event) -> dict[str, Any]:
        timeout = self._timeout("monitor")
        deadline = time.monotonic() + timeout
        interval = (resource.poll_interval or self.agent.interval) if self._state and not resource.probe else 0.0
        try:
            status = exit_codes.status_attributes(self._run_agent(resource, "monitor", timeout, interval, abort))
            if status["State"] == "failed" and self._state == "stopped" and interval:
                # Agents expect a recurring monitor only where the resource was started, and may then treat absent
                # files as an error. A probe tells whether it is merely still stopped.
                remaining = max(deadline - time.monotonic(), 0.1)
                probed = exit_codes.status_attributes(self._run_agent(resource, "monitor", remaining, 0.0, abort))
                status = probed if probed["State"] == "stopped" else status
        except Cancelled:
            if abort.is_set():
                raise self._busy_error() from None
            raise
        except Failed as error:
            timed_out = error.details.get("timed_out")
            return exit_codes.failure_attributes(
                f"monitor timed out after {timeout:g} s" if timed_out else error.message
            )
        self._state = status["State"]
        return status

    def _run_agent(
        self,
        resource: Resource,
        action: str,
        timeout: float,
        interval: float = 0.0,
        abort: threading.Event | None = None,
    ) -> subprocesses.CommandResult:
        variables = subprocesses.environment(self._node, resource) | {
            "OCF_RESOURCE_INSTANCE": self._name,
            "OCF_RESKEY_CRM_meta_on_node": self._node.name,
            "OCF_RESKEY_CRM_meta_interval": str(round(interval * 1000)),
            **{f"OCF_RESKEY_{name}": value for name, value in self.parameters.items()},
        }
        if action == "monitor" and not resource.probe:  # A probe only asks whether the resource is active.
            variables["OCF_CHECK_LEVEL"] = str(self.options.check_level)
        if action == "start" and self._state:
            self._state = "starting"  # From now on, a probe does not excuse a failing monitor.
        result = run_agent(self._controller_options, self.options.agent, action, variables, timeout, abort)
        if exit_codes.reports_stop(action, result.code):
            subprocesses.raise_if_fork_refused(result, "the agent")
        return result

    def _timeout(self, action: str) -> float:
        advised = self.agent.timeouts.get(action, DEFAULT_TIMEOUT_SECONDS)
        return next((seconds for name, seconds in self.options.timeouts.items() if name == action), advised)

    def _configuration_errors(self) -> str:
        """Describe the errors in the configuration. With any, the agent is not run: it might act on the wrong thing."""
        errors = (problem for problem in check_parameters(self.options, self.agent) if problem.severity == "error")
        messages = [f"{problem.message} ({problem.hint})" if problem.hint else problem.message for problem in errors]
        return "; ".join([*messages, *self.read_parameter_files().values()])

    def _busy_error(self) -> Retry:
        return Retry(f"an action on {self._name} is in progress")
