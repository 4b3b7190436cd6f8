"""What a response receives: the details of a transition, as data, a line of text or a webhook's body. Pure: no I/O."""

import hashlib
import json
import re
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

from covey.bus.text.display_units import format_quantity
from covey.components.management.alerts.definitions import UNRESOLVED, Condition, Record, Transition, Webhook
from covey.components.management.alerts.models.body_templates import render_body, shorten
from covey.components.resources.model.health_classes import FAILOVER_SERVICE, FINDING, HEALTH_CLASSES, TIME_BY_INCIDENT
from covey.controllers.commands.subprocesses import as_text
from covey.controllers.schema.classes import Attribute, ClassDescription
from covey.controllers.schema.key_notation import key_text

ALERTMANAGER_MISSED_REMINDERS = 4
"""Alertmanager is told to keep an alert for this many `repeat` periods, as Prometheus does with its own."""

MIN_ALERTMANAGER_LIFETIME_SECONDS = 300.0

MAX_PAGERDUTY_TEXT_CHARACTERS = 1024
"""The limit of a summary. Each other text has it too, which keeps the event far below the limit of 512 kB."""

LATE_SECONDS = 10.0
"""A message that is sent this long after its transition says when that was."""

_CAUSE_ATTRIBUTES = ("Reason", "Message")
"""The attributes of the health classes that say why the tested ones have their values."""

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


def format_transition(payload: Mapping[str, Any], node_name: str = "", values: Mapping[str, Any] | None = None) -> str:
    """Format a transition as a line of text.

    Without `node_name`, the node is given by number. `values` are shown instead of those in the payload.
    """
    resource = f"{payload['class']} {key_text(payload['key'])}"
    # The key or the values of a health class name the node, if one is concerned. A cluster-scoped resource has none.
    if payload["class"] not in HEALTH_CLASSES and payload["node"]:
        resource += f" on node {node_name or payload['node']}"
    if payload["class"] == FINDING:
        shown = _format_finding(payload["values"])
    else:
        shown = _format_values(payload["values"] if values is None else values)
    details = ": ".join(
        filter(None, (resource, shown, _STATUS_EXPLANATIONS.get(payload["what"]), payload.get("reason")))
    )
    if payload["what"] == "rearmed":
        return f"{payload['condition']} resolved: {details}"
    state = payload["what"] + (f" (reminder {payload['reminder']})" if payload["reminder"] else "")
    summary = f"{payload['summary'].rstrip('.')}. " if payload["summary"] and payload["what"] == "fired" else ""
    return f"{payload['severity']}: {payload['condition']} {state}: {summary}{details}"


def readable_values(condition: Condition, values: Mapping[str, Any], description: ClassDescription) -> dict[str, Any]:
    """Return the values that the condition tests and then the texts that explain them, with their units.

    A service's recent incidents are left out unless they are tested, because they have alerts of their own.
    """
    tested = set(re.findall(r"[\w@]+", f"{condition.event} {condition.rearm}"))
    attributes = {attribute.name: attribute for attribute in description.attributes}
    readable = {}
    omitted = set(description.key)
    if description.name == FAILOVER_SERVICE:
        omitted.update(*(names for names in TIME_BY_INCIDENT.items() if tested.isdisjoint(names)))
    for name in sorted(values, key=lambda name: (name not in tested, name not in _CAUSE_ATTRIBUTES)):
        value = values[name]
        if name in tested or (isinstance(value, str) and name not in omitted):
            attribute = attributes.get(name.removesuffix("@prev"))
            readable[name] = value if attribute is None else _with_unit(value, attribute)
    return readable


def _with_unit(value: Any, attribute: Attribute) -> Any:
    scaled = format_quantity(value, attribute.unit, attribute.type)
    if isinstance(scaled, bool) or not isinstance(scaled, int | float) or attribute.unit in (None, "", "1"):
        return scaled
    return f"{_format_value(scaled)}{'' if attribute.unit == '%' else ' '}{attribute.unit}"


def dedup_key(cluster_id: str, record: Record) -> str:
    """Return an alert's identity at PagerDuty. It depends on neither the cluster's name nor the sending node."""
    return "covey-" + hashlib.sha256(f"{cluster_id}/{record.condition}/{record.cls}/{record.id}".encode()).hexdigest()


def webhook_body(
    webhook: Webhook, payload: Mapping[str, Any], repeat: float, now: datetime, values: Mapping[str, Any] | None = None
) -> bytes:
    """Return the body of a request. `payload` includes the names of the cluster and the node.

    For PagerDuty it also includes `dedup_key`, and the body lacks the routing key, which is read when it is sent.
    """
    message = f"[{payload['cluster']}] {format_transition(payload, payload['node_name'], values)}"
    at = datetime.fromisoformat(payload["at"])
    if (now - at).total_seconds() > LATE_SECONDS:
        message += f" (at {at.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC)"
    # Transitions are numbered from 1 again when a record is deleted, and a receiver may remember ids for longer.
    details = {**payload, "id": f"{payload['id']}@{payload['at']}", "message": message}
    if webhook.body is not None:
        return render_body(webhook.body, webhook.content_type, _placeholder_texts(details), webhook.escape == "html")
    if webhook.format == "pagerduty":
        return json.dumps(_pagerduty_event(details)).encode()
    is_alertmanager = webhook.format == "alertmanager"
    return json.dumps(_alertmanager_alerts(details, repeat, now) if is_alertmanager else details).encode()


def _placeholder_texts(details: Mapping[str, Any]) -> dict[str, str]:
    texts = {"reason": ""} | {name: as_text(value) for name, value in details.items()}
    texts |= {
        f"{part}.{name}": "unknown" if value is None else as_text(value)
        for part in ("key", "values")
        for name, value in details[part].items()
    }
    return texts | {"key": key_text(details["key"]), "values": _format_values(details["values"])}


def _alertmanager_alerts(details: Mapping[str, Any], repeat: float, now: datetime) -> list[dict[str, Any]]:
    """Return the alert, and its end under each of its `former_severities`, because the labels identify an alert."""
    labels = {name: details[name] for name in ("cluster", "severity", "class")}
    labels |= {"alertname": details["condition"], "node": details["node_name"], "resource": key_text(details["key"])}
    annotations = {"summary": details["summary"], "description": details["message"], "state": details["state"]}
    times = {"endsAt": details["at"]}
    if details["state"] in UNRESOLVED:
        lifetime = max(ALERTMANAGER_MISSED_REMINDERS * repeat, MIN_ALERTMANAGER_LIFETIME_SECONDS)
        times = {"startsAt": details["at"], "endsAt": (now + timedelta(seconds=lifetime)).isoformat()}
    ends = [
        {"labels": labels | {"severity": severity}, "annotations": annotations, "endsAt": details["at"]}
        for severity in details.get("former_severities", ())
        if severity != details["severity"]
    ]
    return [{"labels": labels, "annotations": annotations, **times}, *ends]


def _pagerduty_event(details: Mapping[str, Any]) -> dict[str, Any]:
    action = "trigger" if details["state"] in UNRESOLVED else "resolve"
    texts = {name: shorten(text, MAX_PAGERDUTY_TEXT_CHARACTERS) for name, text in _placeholder_texts(details).items()}
    event = {
        "summary": texts["message"],
        "source": texts["node_name"] or texts["cluster"],
        "severity": texts["severity"],
        "timestamp": texts["at"],
        "group": texts["cluster"],
        "class": texts["condition"],
        "custom_details": {name: texts[name] for name in ("state", "summary", "class", "key", "values", "reason")},
    }
    return {"event_action": action, "dedup_key": details["dedup_key"], "client": "covey", "payload": event}


def _format_finding(values: Mapping[str, Any]) -> str:
    """Format a doctor finding's message and hint. Its code and node are left out, since the alert's key has them."""
    message = values.get("Message") or ""
    return f"{message} (hint: {values['Hint']})" if values.get("Hint") else message


def _format_values(values: Mapping[str, Any]) -> str:
    """Format values for a person, who needs neither empty ones nor all digits of a measurement."""
    return ", ".join(f"{name} {text}" for name, value in values.items() if (text := _format_value(value)))


def _format_value(value: Any) -> str:
    if value is None:
        return "unknown"
    return as_text(round(value, 3) if isinstance(value, float) and abs(value) >= 1 else value)
