"""Routine traffic: what covey sends all the time, whatever its users do. `tap`, `top` and the console can hide it."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import click

from ...errors import Cancelled, KeyNotFound, NoService
from ..core.polling import POLL_PREFIX
from .long_polls import is_long_poll

if TYPE_CHECKING:
    from ...bus.capture.record import Record
    from ..core.output import Stream

COMPONENTS = ("bus", "controllers", "dcm", "failover", "groups", "liveness", "registry", "resources")
"""The addresses of covey's own processes that work in the background."""

# Heartbeats, replication and renewals are routine whoever has caused them.
_UPKEEP = {
    "bus": ("cancel", "tap", "tap_names", "tapped", "vouch"),
    "dcm": ("ping",),
    "groups": ("message.beat",),
    "liveness": ("message.probekey",),
    "registry": ("lease_renew", "message.heartbeat", "message.append", "message.appended"),
}

# These methods only read. They are routine in a trace that a component has begun.
_CHECKS = {
    "bus": ("echo", "latencies", "links", "traffic"),
    "controller": ("discover", "next_page", "ping", "read", "revision"),
    "dcm": (
        *("cluster_status", "contributions", "controller_is_current", "doctor_report", "features", "health", "local"),
        *("network_traffic", "node_assess", "plugins", "drift_report", "settings_status"),
        *("address_ls", "section.conditions.dump", "section.resources.dump", "health_brief"),
        "reload",  # The drift report asks for its plan.
    ),
    "failover": ("findings", "ls"),
    "liveness": ("paths", "seen", "status", "traffic"),
    "registry": ("get", "links", "ls", "status", "traffic"),
    "resources": (
        *("class", "controllers", "declared", "declared_local", "findings", "health_alerts_local", "rollout_status"),
        *("undecided_local", "rollout_findings"),
    ),
}

routine_option = click.option(
    "--routine",
    is_flag=True,
    help="Also show covey's routine traffic, such as heartbeats, and its own steps of a trace.",
)


def is_expected(record: Record) -> bool:
    """Whether a message is an error that reports no fault: a cancelled long poll, a missing key or a failed probe."""
    code = (record.read_error() or {}).get("code")
    if record.topic.endswith(".ping"):
        return code == NoService.code
    return code == Cancelled.code if is_long_poll(record.topic) else code == KeyNotFound.code


def is_routine(record: Record) -> bool:
    """Whether a message is routine. A real error or a refused event never is."""
    if (record.kind == "error" and not is_expected(record)) or record.undelivered.startswith("refused"):
        return False
    if record.cause.startswith(POLL_PREFIX):
        return True
    return is_routine_topic(record.topic, by_component=record.cause.partition("@")[0] in COMPONENTS)


def is_routine_topic(topic: str, *, by_component: bool) -> bool:
    """Whether a topic is routine, given whether one of covey's components has begun the trace."""
    service, _, method = topic.partition(".")
    if service == "controller":
        method = method.rpartition(".")[2]
    if is_long_poll(topic) or method in _UPKEEP.get(service, ()):
        return True
    return by_component and method in _CHECKS.get(service, ())


def is_terminal(stream: Stream) -> bool:
    """Whether a stream prints text on a terminal. No other output hides routine traffic."""
    return stream.output_format == "table" and sys.stdout.isatty()
