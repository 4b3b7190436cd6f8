"""covey's own methods that wait for something to happen, so that their latency says nothing about speed."""

from __future__ import annotations

import click

_LONG_POLLS = frozenset(
    {
        "bus.tap_next",
        "dcm.components_settled",
        "dcm.function_wait",
        "dcm.life",
        "groups.await_vote",
        "groups.poll",
        "registry.watch",
        "registry.watch.user",
        "resources.action_wait",
        "resources.wait_local",
        "resources.watch",
        "resources.watch_local",
    }
)

long_polls_option = click.option(
    "--long-polls", is_flag=True, help="Include covey's own methods that wait for changes, such as registry.watch."
)


def is_long_poll(topic: str) -> bool:
    """Whether a topic is one of covey's long polls."""
    return topic in _LONG_POLLS or (topic.startswith("controller.") and topic.endswith(".reports"))
