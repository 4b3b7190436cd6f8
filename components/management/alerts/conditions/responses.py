"""Run the responses to a condition: commands, webhooks, bus events and log lines.

Commands run as the daemon's user, without a shell. They receive the transition in environment variables and as JSON on
standard input.
"""

import json
import logging
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from typing import Any
from weakref import WeakValueDictionary

from covey.bus.rpc.client import Client
from covey.bus.rpc.driver import Background
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.resources import call_resources
from covey.components.management.alerts.definitions import UNRESOLVED, Response, Webhook
from covey.components.management.alerts.messages import ResponsesFinished
from covey.components.resources.model.health_classes import NODE_HEALTH
from covey.config.fields.time_windows import is_in_window
from covey.controllers.api.base import Node, Resource
from covey.controllers.commands import subprocesses
from covey.controllers.runtime.executor import Executor
from covey.controllers.schema.classes import ClassDescription
from covey.errors import CoveyError, Failed, Timeout
from covey.plugins.tracebacks import PluginRoot

from .alert_store import RecordedTransition
from .delivery import Attempt
from .payloads import build_payload, dedup_key, format_transition, readable_values, webhook_body

log = logging.getLogger(__name__)

KILL_MARGIN_SECONDS = 5.0
"""Extra seconds after a response's deadline for its thread to stop it."""

DESCRIBE_TIMEOUT_SECONDS = 1.0
"""How long a message waits for the units of its values."""

MAX_OUTCOME_CHARACTERS = 500
"""Outcomes are stored in the alert's record, and are cut to this length."""

TRANSIENT_STATUSES = (408, 429)
ACCESS_STATUSES = (401, 403, 404)
"""The statuses of a wrong token or URL. The same request can succeed once the operator has corrected a file."""


class Responder:
    """Runs responses on one node. `descriptions` has the classes that need no request to be described.

    `note` gets each attempt that was not skipped, the name that it gave the alert's node, and whether it failed. `now`
    gives the time from which Alertmanager counts an alert's lifetime.
    """

    def __init__(
        self,
        bus: Client,
        background: Background,
        node: Node,
        feed: Callable[[Any], None],
        note: Callable[[Attempt, str, bool], None],
        now: Callable[[], datetime],
        descriptions: Mapping[str, ClassDescription] | None = None,
    ) -> None:
        self._descriptions = descriptions or {}
        self._bus = bus
        self._background = background
        self.node = node
        self._feed = feed
        self._note = note
        self._now = now
        # Each response has an executor, which limits its hung threads. It lasts while a call or a thread refers to it.
        self._executors: WeakValueDictionary[str, Executor] = WeakValueDictionary()

    def log_transition(self, recorded: RecordedTransition) -> None:
        """Log a transition that must not go unnoticed even without responses."""
        record = recorded.record
        payload = build_payload(recorded.condition, record, recorded.transition)
        node_name = self.node.name if record.node == self.node.number else record.node_name
        level = logging.INFO if payload["what"] == "rearmed" else logging.WARNING
        log.log(level, "%s", format_transition(payload, node_name))

    def respond(self, attempt: Attempt) -> None:
        """Start an attempt, and feed its outcome to the state machine."""
        self._background.start(self._respond(attempt), f"response {attempt.name} to {attempt.record.condition}")

    async def _respond(self, attempt: Attempt) -> None:
        outcome = await self.attempt(attempt)
        if not outcome.skipped:
            self._note(attempt, outcome.node_name, outcome.failed)
        self._feed(outcome)

    async def attempt(self, attempt: Attempt) -> ResponsesFinished:
        """Make an attempt, and log a failure."""
        subject = f"response {attempt.name} to {attempt.record.condition}"
        retry_after, skipped, node_name = 0.0, "", ""
        is_permanent = False
        try:
            skipped = _reason_to_skip(attempt)
            node_name = "" if skipped else await self._node_name(attempt)
            outcome, failed = skipped or await self.run_response(attempt, node_name), False
        except CoveyError as error:
            outcome, failed, retry_after = error.message, True, error.details.get("retry_after", 0.0)
            is_permanent = _is_permanent(error.details.get("http_status", 0), attempt)
        except Exception as error:  # Without an outcome, all later notifications of the alert would wait forever.
            log.exception("%s failed unexpectedly", subject)
            outcome, failed = f"internal error: {type(error).__name__}", True
        if failed and (attempt.is_last or is_permanent):
            log.error("%s failed and is not retried: %s", subject, outcome)
        elif failed and not attempt.failures:
            log.warning("%s failed and will be retried: %s", subject, outcome)
        elif not failed and attempt.failures:
            log.info("%s succeeded at attempt %d", subject, attempt.failures + 1)
        outcome = outcome[:MAX_OUTCOME_CHARACTERS]
        return ResponsesFinished(
            attempt.id, self.node.number, outcome, failed, retry_after, bool(skipped), node_name, is_permanent
        )

    async def run_response(self, attempt: Attempt, node_name: str) -> str:
        """Run a response, ignoring its time window, and return the outcome. Raises CoveyError if it fails."""
        response = attempt.response or Response()
        payload = build_payload(attempt.condition, attempt.record, attempt.transition, attempt.reminder)
        payload |= {"cluster": self.node.cluster, "node_name": node_name}
        payload["sender"] = self.node.name
        if response.command:
            return await self._run_command(attempt.name, response, payload)
        if response.webhook and response.webhook.format == "pagerduty":
            payload["dedup_key"] = dedup_key((await call_dcm(self._bus).local()).cluster_id, attempt.record)
        if response.webhook and response.webhook.format == "alertmanager":
            payload["former_severities"] = attempt.record.former_severities
        if response.webhook:
            body = webhook_body(
                response.webhook, payload, response.repeat, self._now(), await self._readable_values(attempt)
            )
            return await self._post(attempt.name, response.webhook, body, response.deadline)
        if response.event:
            await self._bus.publish(response.event, payload)
            return "published"
        if response.log:
            log.log(logging.getLevelName(response.log.upper()), "%s", format_transition(payload, node_name))
            return "logged"
        raise Failed("this node's covey release does not support the response", "upgrade the node")

    async def _run_command(self, name: str, response: Response, payload: Mapping[str, Any]) -> str:
        result: subprocesses.CommandResult = await self._executor(name).call(
            subprocesses.run_command,
            response.command,
            env=command_environment(self.node, payload),
            timeout=response.deadline,
            input=json.dumps(payload),
            deadline=response.deadline + KILL_MARGIN_SECONDS,
        )
        if result.code:
            raise Failed(result.reason)
        return result.reason

    async def _post(self, name: str, webhook: Webhook, body: bytes, timeout: float) -> str:
        from .webhook import post  # Most nodes never need an HTTP client.

        try:
            deadline = timeout + KILL_MARGIN_SECONDS
            return str(await self._executor(name).call(post, webhook, body, timeout, deadline=deadline))
        except Timeout:  # Only the steps before the request can outlast its timeout.
            raise Failed(f"no connection within {timeout:g} s") from None

    async def _readable_values(self, attempt: Attempt) -> Mapping[str, Any]:
        """Return the values for a message. Without a description of the class, they have no units."""
        record, values = attempt.record, attempt.transition.values
        if not values:
            return values
        description = self._descriptions.get(record.cls)
        if description is None:
            resources = call_resources(self._bus, timeout=DESCRIBE_TIMEOUT_SECONDS)
            try:
                description = (await resources.class_(cls=record.cls, here=True)).to_description()
            except CoveyError:
                return values
        return readable_values(attempt.condition, values, description)

    async def _node_name(self, attempt: Attempt) -> str:
        """Return the name of the node that an alert is about. Later notifications repeat that of the alert's start."""
        record = attempt.record
        is_start = attempt.transition.status == "fired" and not attempt.reminder
        is_named_after_node = record.cls == NODE_HEALTH and bool(record.node_name)  # A rename makes it another alert.
        if not is_start and (attempt.name in record.sent or is_named_after_node):
            return record.node_name
        if record.node == self.node.number:
            return self.node.name
        nodes = (await call_dcm(self._bus).local()).nodes.values()
        return next((node["name"] for node in nodes if node["number"] == record.node), record.node_name)

    def _executor(self, name: str) -> Executor:
        return self._executors.setdefault(name, Executor(f"response {name}", PluginRoot("covey")))


def _reason_to_skip(attempt: Attempt) -> str:
    """Return why a response does not run, or "" if it does."""
    response, transition = attempt.response, attempt.transition
    if response is None:
        return "no longer defined"
    if not response.runs_on(transition.status):
        return f"only when {response.on}"
    if transition.status not in UNRESOLVED and attempt.name in attempt.record.sent:
        return ""
    # The window applies to the time at which the notification was due, so a retry cannot fall out of it.
    due_at = datetime.fromisoformat(transition.at if attempt.reminder else transition.due_since(attempt.name))
    due_at += timedelta(seconds=attempt.reminder * response.repeat)
    if not is_in_window(due_at.astimezone(), response.days, response.hours):
        return response.window_outcome
    return ""


def _is_permanent(status: int, attempt: Attempt) -> bool:
    """Whether to give up after an HTTP status. An access error is retried only while nothing waits behind it."""
    webhook = attempt.response.webhook if attempt.response else None
    is_wrong_key = status == 400 and webhook is not None and webhook.format == "pagerduty"
    if status in ACCESS_STATUSES or is_wrong_key:
        return sum(attempt.name in transition.due for transition in attempt.record.last) > 1
    return 400 <= status < 500 and status not in TRANSIENT_STATUSES


def command_environment(node: Node, payload: Mapping[str, Any]) -> dict[str, str]:
    """Return the standard command environment extended with the payload."""
    variables = subprocesses.environment(node, Resource(payload["class"], payload["key"], ""))
    for name in ("id", "condition", "what", "severity", "summary", "class", "at", "reminder"):
        variables[f"COVEY_{name.upper()}"] = str(payload[name])
    if "reason" in payload:
        variables["COVEY_REASON"] = payload["reason"].replace("\0", "")
    for name, value in payload["values"].items():
        if "@" not in name:  # A shell cannot read a variable with this character in its name.
            variables[f"COVEY_VALUE_{name}"] = subprocesses.as_text(value)
    return variables
