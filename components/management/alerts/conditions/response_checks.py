"""Checks of response definitions: who may store them, and whether every node can run them."""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

from covey.bus.rpc.client import Client
from covey.bus.text.node_names import NodeNames
from covey.components.interfaces.dcm import call_dcm
from covey.components.management.alerts.definitions import Webhook
from covey.components.management.alerts.messages import call_alert_peer
from covey.errors import CoveyError, Failed

CHECK_TIMEOUT_SECONDS = 3.0

Definitions = Mapping[str, Mapping[str, Any]]
"""Responses by name, as they are stored."""


def needs_admin(before: Mapping[str, Any] | None, after: Mapping[str, Any] | None) -> bool:
    """Whether a change of a response needs the admin role. Commands and webhooks have the daemon's rights."""
    return any("command" in response or "webhook" in response for response in (before or {}, after or {}))


def exposure_warnings(responses: Definitions) -> list[str]:
    """Warn about inline values that look like secrets."""
    from covey.components.management.alerts.models.webhooks import exposed_parts

    return [
        f"the {part} of the response {name} looks like a secret, and every operator can read it; use {{file: PATH}}"
        for name, response in responses.items()
        for part in (exposed_parts(response["webhook"]) if "webhook" in response else ())
    ]


def destination_warnings(before: Definitions, after: Definitions) -> list[str]:
    """Warn about the webhooks that get another destination while their receivers wait for ends."""

    def destination(response: Mapping[str, Any]) -> list[Any]:
        return [response.get("webhook", {}).get(field) for field in ("url", "routing_key")]

    return [
        f"the response {name} sends its open alerts to the new destination; close them at the old one yourself"
        for name, old in before.items()
        if name in after and "webhook" in old and old.get("on") == "both"
        if destination(old) != destination(after[name])
    ]


async def find_unusable_files(bus: Client, responses: Definitions) -> list[tuple[list[int], str]]:
    """Describe each problem with the files of webhooks, with the nodes that have it. Silent nodes are skipped."""
    webhooks = {name: response["webhook"] for name, response in responses.items() if _uses_files(response)}
    if not webhooks:
        return []

    async def check(node: int) -> dict[str, str]:
        try:
            return await call_alert_peer(bus, node=node, timeout=CHECK_TIMEOUT_SECONDS).check_webhooks(
                webhooks=webhooks
            )
        except CoveyError:
            return {}

    names = NodeNames()
    nodes = names.learn((await call_dcm(bus).local()).nodes.values())
    groups: dict[tuple[str, str], list[int]] = {}
    for node, reasons in zip(nodes, await asyncio.gather(*map(check, nodes)), strict=True):
        for problem in reasons.items():
            groups.setdefault(problem, []).append(node)
    return [
        (affected, f"the response {name} cannot be sent from {names.format(affected)}: {reason}")
        for (name, reason), affected in sorted(groups.items())
    ]


def check_local_files(webhooks: Mapping[str, Webhook]) -> dict[str, str]:
    """Return the reason for each webhook whose files cannot be used on this node. Blocks."""
    from .webhook import load_target

    reasons = {}
    for name, webhook in webhooks.items():
        try:
            load_target(webhook)
        except Failed as error:
            reasons[name] = error.message
    return reasons


def _uses_files(response: Mapping[str, Any]) -> bool:
    webhook = response.get("webhook", {})
    values: Iterable[Any] = (webhook.get("url"), webhook.get("routing_key"), *webhook.get("headers", {}).values())
    return "ca_file" in webhook or any(isinstance(value, dict) for value in values)
