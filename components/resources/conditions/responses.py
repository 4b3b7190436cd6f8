"""Run the responses to a condition: commands, bus events and log lines.

Commands run as the daemon's user, without a shell. They receive the transition in environment variables and as JSON on
standard input.
"""

from __future__ import annotations

import asyncio
import datetime
import json
import logging
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from ....bus.rpc.client import Client
from ....bus.rpc.driver import Background
from ....config.fields.time_windows import is_in_window
from ....controllers.api.base import Node, Resource
from ....controllers.commands import subprocesses
from ....controllers.runtime.executor import Executor
from ....controllers.schema.key_notation import key_text
from ....errors import CoveyError, NotFound
from ....plugins.tracebacks import PluginRoot
from ..messages import ResponsesFinished
from ..model.condition_definitions import RESPONSES_PREFIX, Condition, Record, Response, Transition
from .alert_store import PendingResponses

log = logging.getLogger(__name__)

MAX_CONCURRENT_COMMANDS = 3
"""Maximum concurrent commands per node. Must be below the executor's limit on hung calls."""

MAX_CONCURRENT_LOOKUPS = 16
"""Maximum concurrent registry lookups of responses."""

RETRY_SECONDS = 2.0
"""Retry delay in seconds."""

KILL_MARGIN_SECONDS = 5.0
"""Extra seconds after a command's deadline for its thread to kill it."""

_STATUS_EXPLANATIONS = {"gone": "it disappeared while the alert was active"}


class Responder:
    """Runs responses on one node."""

    def __init__(self, bus: Client, background: Background, node: Node, feed: Callable[[Any], None]) -> None:
        self._bus = bus
        self._background = background
        self.node = node
        self._feed = feed
        self._executor = Executor("response", PluginRoot("covey"))
        self._command_slots = asyncio.Semaphore(MAX_CONCURRENT_COMMANDS)
        self._lookup_slots = asyncio.Semaphore(MAX_CONCURRENT_LOOKUPS)

    def respond(self, pending: PendingResponses) -> None:
        """Start the pending responses and feed their outcomes to the state machine."""
        payload = build_payload(pending.condition, pending.record, pending.transition)
        for name in pending.transition.due:
            self._background.start(
                self._respond(pending, name, payload), f"response {name} to {pending.record.condition}"
            )

    async def _respond(self, pending: PendingResponses, name: str, payload: Mapping[str, Any]) -> None:
        self._feed(
            ResponsesFinished(
                pending.path, pending.transition.number, {name: await self._look_up_and_run(name, payload)}
            )
        )

    async def _look_up_and_run(self, name: str, payload: Mapping[str, Any]) -> str:
        while True:
            try:
                async with self._lookup_slots:
                    item = await self._bus.call("registry", "get", key=f"{RESPONSES_PREFIX}{name}")
                response = msgspec.convert(item["value"], Response)
                break
            except NotFound:
                return "no longer defined"
            except CoveyError as error:
                log.info("the response %s cannot be read yet: %s", name, error)
                await asyncio.sleep(RETRY_SECONDS)
        if response.on not in (payload["what"], "both"):
            return f"only when {response.on}"
        if not is_in_window(datetime.datetime.now(), response.days, response.hours):  # noqa: DTZ005  (the node's own time)
            return f"only {response.days} {response.hours}".rstrip()
        return await self.run_response(name, response, payload)

    async def run_response(self, name: str, response: Response, payload: Mapping[str, Any]) -> str:
        """Run a response, ignoring its time window, and return the outcome."""
        try:
            if response.command:
                async with self._command_slots:
                    return await self._run_command(response, payload)
            if response.event:
                await self._bus.publish(response.event, dict(payload))
                return "published"
        except CoveyError as error:
            log.warning("response %s to %s: %s", name, payload["condition"], error)
            return error.message
        log.log(logging.getLevelName(response.log.upper()), "%s", format_transition(payload))
        return "logged"

    async def _run_command(self, response: Response, payload: Mapping[str, Any]) -> str:
        result: subprocesses.CommandResult = await self._executor.call(
            subprocesses.run_command,
            response.command,
            env=command_environment(self.node, payload),
            timeout=response.deadline,
            input=json.dumps(payload),
            deadline=response.deadline + KILL_MARGIN_SECONDS,
        )
        if result.code:
            log.warning("%s failed for condition %s: %s", response.command[0], payload["condition"], result.reason)
        return result.reason


def build_payload(condition: Condition, record: Record, transition: Transition) -> dict[str, Any]:
    """Build the payload for a response. `id` is stable across retries."""
    return {
        "id": f"{record.condition}/{record.id}/{transition.number}",
        "condition": record.condition,
        "what": transition.status,
        "severity": condition.severity,
        "summary": condition.summary,
        "class": record.cls,
        "key": record.key,
        "node": record.node,
        "values": transition.values,
        "at": transition.at,
        **({"reason": transition.reason} if transition.reason else {}),
    }


def command_environment(node: Node, payload: Mapping[str, Any]) -> dict[str, str]:
    """Return the standard command environment extended with the payload."""
    variables = subprocesses.environment(node, Resource(payload["class"], payload["key"], ""))
    for name in ("id", "condition", "what", "severity", "summary", "class", "at"):
        variables[f"COVEY_{name.upper()}"] = str(payload[name])
    if "reason" in payload:
        variables["COVEY_REASON"] = payload["reason"].replace("\0", "")
    for name, value in payload["values"].items():
        if "@" not in name:  # A shell cannot read a variable with this character in its name.
            variables[f"COVEY_VALUE_{name}"] = subprocesses.as_text(value)
    return variables


def format_transition(payload: Mapping[str, Any]) -> str:
    """Format a transition as a log line."""
    values = ", ".join(
        f"{name} {subprocesses.as_text(value) or 'unknown'}" for name, value in payload["values"].items()
    )
    resource = f"{payload['class']} {key_text(payload['key'])} on node {payload['node']}"
    details = [
        text for text in (resource, values, _STATUS_EXPLANATIONS.get(payload["what"]), payload.get("reason")) if text
    ]
    return f"{payload['severity']}: {payload['condition']} {payload['what']}: {': '.join(details)}"


def log_transition(recorded: PendingResponses) -> None:
    """Log a transition that must not go unnoticed even without responses."""
    payload = build_payload(recorded.condition, recorded.record, recorded.transition)
    log.log(logging.INFO if payload["what"] == "rearmed" else logging.WARNING, "%s", format_transition(payload))
