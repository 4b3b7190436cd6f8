"""What a response receives: the details of a transition, as data, a line of text or a webhook's body. Pure: no I/O."""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any

from ....config.body_templates import render_body
from ....controllers.commands.subprocesses import as_text
from ....controllers.schema.key_notation import key_text
from ..model.condition_definitions import UNRESOLVED, Condition, Record, Transition, Webhook

ALERTMANAGER_MISSED_REMINDERS = 4
"""Alertmanager is told to keep an alert for this many `repeat` periods, as Prometheus does with its own."""

MIN_ALERTMANAGER_LIFETIME_SECONDS = 300.0

_STATUS_EXPLANATIONS = {"gone": "it disappeared while the alert was active"}


def build_payload(condition: Condition, record: Record, transition: Transition, reminder: int = 0) -> dict[str, Any]:
    """Build the payload for a response. `id` is stable across retries."""
    return {
        "id": f"{record.condition}/{record.id}/{transition.number}" + (f"/{reminder}" if reminder else ""),
        "condition": record.condition,
        "state": transition.status,
        "what": transition.status,
        "severity": condition.severity,
        "summary": condition.summary,
        "class": record.cls,
        "key": record.key,
        "node": record.node,
        "values": transition.values,
        "at": transition.at,
        "reminder": reminder,
        **({"reason": transition.reason} if transition.reason else {}),
    }


def format_transition(payload: Mapping[str, Any], node_name: str = "") -> str:
    """Format a transition as a line of text. Without `node_name`, the node is given by number."""
    values = _format_values(payload["values"])
    resource = f"{payload['class']} {key_text(payload['key'])} on node {node_name or payload['node']}"
    details = [
        text for text in (resource, values, _STATUS_EXPLANATIONS.get(payload["what"]), payload.get("reason")) if text
    ]
    state = payload["what"] + (f" (reminder {payload['reminder']})" if payload["reminder"] else "")
    return f"{payload['severity']}: {payload['condition']} {state}: {': '.join(details)}"


def webhook_body(webhook: Webhook, payload: Mapping[str, Any], repeat: float, now: datetime) -> bytes:
    """Return the body of a request. `payload` includes the names of the cluster and the node."""
    details = {
        **payload,
        # Transitions are numbered from 1 again when a record is deleted, and a receiver may remember ids for longer.
        "id": f"{payload['id']}@{payload['at']}",
        "message": f"[{payload['cluster']}] {format_transition(payload, payload['node_name'])}",
    }
    if webhook.body is not None:
        return render_body(webhook.body, webhook.content_type, _placeholder_texts(details), webhook.escape == "html")
    is_alertmanager = webhook.format == "alertmanager"
    return json.dumps([_alertmanager_alert(details, repeat, now)] if is_alertmanager else details).encode()


def _placeholder_texts(details: Mapping[str, Any]) -> dict[str, str]:
    texts = {name: as_text(value) for name, value in details.items()}
    texts |= {f"{part}.{name}": as_text(value) for part in ("key", "values") for name, value in details[part].items()}
    return texts | {"key": key_text(details["key"]), "values": _format_values(details["values"])}


def _alertmanager_alert(details: Mapping[str, Any], repeat: float, now: datetime) -> dict[str, Any]:
    """The labels identify the alert, so they are the same in each of its notifications."""
    labels = {name: details[name] for name in ("cluster", "severity", "class")}
    labels |= {"alertname": details["condition"], "node": details["node_name"], "resource": key_text(details["key"])}
    annotations = {"summary": details["summary"], "description": details["message"], "state": details["state"]}
    times = {"endsAt": details["at"]}
    if details["state"] in UNRESOLVED:
        lifetime = max(ALERTMANAGER_MISSED_REMINDERS * repeat, MIN_ALERTMANAGER_LIFETIME_SECONDS)
        times = {"startsAt": details["at"], "endsAt": (now + timedelta(seconds=lifetime)).isoformat()}
    return {"labels": labels, "annotations": annotations, **times}


def _format_values(values: Mapping[str, Any]) -> str:
    """Format values for a person, who needs neither empty ones nor all digits of a measurement."""
    rounded = {name: round(value, 3) for name, value in values.items() if isinstance(value, float) and abs(value) >= 1}
    texts = {name: "unknown" if value is None else as_text(value) for name, value in {**values, **rounded}.items()}
    return ", ".join(f"{name} {text}" for name, text in texts.items() if text)
