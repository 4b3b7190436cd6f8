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
from ..messages import Responded
from ..model.condition_definitions import RESPONSES, Condition, Record, Response, Transition
from .alert_store import PendingResponses

log = logging.getLogger(__name__)

AT_ONCE = 3
"""Maximum concurrent commands per node. Must be below the executor's limit on hung calls."""

READ_AT_ONCE = 16
"""Maximum concurrent registry lookups of responses."""

AGAIN = 2.0
"""Retry delay in seconds."""

REPLY = 5.0
"""Extra seconds after a command's deadline for its thread to kill it."""

_MEANINGS = {"gone": "it disappeared while the alert was active"}


class Responder:
    """Runs responses on one node."""

    def __init__(self, bus: Client, background: Background, node: Node, feed: Callable[[Any], None]) -> None:
        self._bus = bus
        self._background = background
        self.node = node
        self._feed = feed
        self._caller = Executor("response", PluginRoot("covey"))
        self._slots = asyncio.Semaphore(AT_ONCE)
        self._reading = asyncio.Semaphore(READ_AT_ONCE)

    def respond(self, due: PendingResponses) -> None:
        """Start the pending responses and feed their outcomes to the state machine."""
        story = tell_story(due.condition, due.record, due.crossing)
        for name in due.crossing.due:
            self._background.start(self._respond(due, name, story), f"response {name} to {due.record.condition}")

    async def _respond(self, due: PendingResponses, name: str, story: Mapping[str, Any]) -> None:
        self._feed(Responded(due.path, due.crossing.number, {name: await self._one(name, story)}))

    async def _one(self, name: str, story: Mapping[str, Any]) -> str:
        while True:
            try:
                async with self._reading:
                    found = await self._bus.call("registry", "get", key=f"{RESPONSES}{name}")
                response = msgspec.convert(found["value"], Response)
                break
            except NotFound:
                return "no longer defined"
            except CoveyError as problem:
                log.info("the response %s cannot be read yet: %s", name, problem)
                await asyncio.sleep(AGAIN)
        if response.on not in (story["what"], "both"):
            return f"only when {response.on}"
        if not is_in_window(datetime.datetime.now(), response.days, response.hours):  # noqa: DTZ005  (the node's own time)
            return f"only {response.days} {response.hours}".rstrip()
        return await self.carry_out(name, response, story)

    async def carry_out(self, name: str, response: Response, story: Mapping[str, Any]) -> str:
        """Run a response, ignoring its time window, and return the outcome."""
        try:
            if response.command:
                async with self._slots:
                    return await self._run(response, story)
            if response.event:
                await self._bus.publish(response.event, dict(story))
                return "published"
        except CoveyError as problem:
            log.warning("response %s to %s: %s", name, story["condition"], problem)
            return problem.message
        log.log(logging.getLevelName(response.log.upper()), "%s", in_words(story))
        return "logged"

    async def _run(self, response: Response, story: Mapping[str, Any]) -> str:
        done: subprocesses.CommandResult = await self._caller.call(
            subprocesses.run_command,
            response.command,
            env=environment(self.node, story),
            timeout=response.deadline,
            input=json.dumps(story),
            deadline=response.deadline + REPLY,
        )
        if done.code:
            log.warning("%s failed for condition %s: %s", response.command[0], story["condition"], done.reason)
        return done.reason


def tell_story(condition: Condition, record: Record, crossing: Transition) -> dict[str, Any]:
    """Build the payload for a response. `id` is stable across retries."""
    return {
        "id": f"{record.condition}/{record.id}/{crossing.number}",
        "condition": record.condition,
        "what": crossing.status,
        "severity": condition.severity,
        "summary": condition.summary,
        "class": record.cls,
        "key": record.key,
        "node": record.node,
        "values": crossing.values,
        "at": crossing.at,
        **({"reason": crossing.reason} if crossing.reason else {}),
    }


def environment(node: Node, story: Mapping[str, Any]) -> dict[str, str]:
    """Return the standard command environment extended with the payload."""
    found = subprocesses.environment(node, Resource(story["class"], story["key"], ""))
    for name in ("id", "condition", "what", "severity", "summary", "class", "at"):
        found[f"COVEY_{name.upper()}"] = str(story[name])
    if "reason" in story:
        found["COVEY_REASON"] = story["reason"].replace("\0", "")
    for name, value in story["values"].items():
        if "@" not in name:  # no shell could read it
            found[f"COVEY_VALUE_{name}"] = subprocesses.as_text(value)
    return found


def in_words(story: Mapping[str, Any]) -> str:
    """Format a transition as a log line."""
    values = ", ".join(f"{name} {subprocesses.as_text(value) or 'unknown'}" for name, value in story["values"].items())
    place = f"{story['class']} {key_text(story['key'])} on node {story['node']}"
    details = [text for text in (place, values, _MEANINGS.get(story["what"]), story.get("reason")) if text]
    return f"{story['severity']}: {story['condition']} {story['what']}: {': '.join(details)}"


def log_transition(recorded: PendingResponses) -> None:
    """Log a transition that must not go unnoticed even without responses."""
    story = tell_story(recorded.condition, recorded.record, recorded.crossing)
    log.log(logging.INFO if story["what"] == "rearmed" else logging.WARNING, "%s", in_words(story))
