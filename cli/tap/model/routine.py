"""Hiding routine traffic in `tap`, `top` and the console. `bus/routine.py` defines it."""

import sys
from typing import TYPE_CHECKING

import click
from covey.bus.routine import WAITING, is_expected_error
from covey.components.client.built_in import BUILT_IN

if TYPE_CHECKING:
    from covey.bus.capture.record import Record
    from covey.cli.core.output import Stream

long_polls_option = click.option(
    "--long-polls", is_flag=True, help="Include the methods that wait for changes, such as registry.watch."
)

routine_option = click.option(
    "--routine",
    is_flag=True,
    help="Also show covey's own steps and routine traffic, such as heartbeats.",
)


def is_open_ended(record: Record) -> bool:
    """Whether the duration of a message's call says nothing about speed, as for long polls and streams."""
    from covey.bus.streams import is_stream  # It imports msgspec, which `--help` must not wait for.

    return record.traffic_class == WAITING or is_stream(record.topic)


def is_expected(record: Record) -> bool:
    """Whether a message is an error that reports no fault."""
    return is_expected_error(record.topic, record.traffic_class, (record.read_error() or {}).get("code"))


def is_routine(record: Record) -> bool:
    """Whether a message may be hidden as routine."""
    return record.is_routine and not record.has_fault(BUILT_IN)


def is_terminal(stream: Stream) -> bool:
    """Whether a stream prints text on a terminal. No other output hides routine traffic."""
    return stream.output_format == "table" and sys.stdout.isatty()
