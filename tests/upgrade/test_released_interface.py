"""The previous release's commands, options, signatures, error codes, RPC methods and JSON fields still exist."""

import yaml
from upgrade.interface import breaks, current
from upgrade.releases import FIXTURES, PREVIOUS

SHOWING_SERVERS = (
    *(f"cluster.{name}/1.data.registry" for name in ("status", "wait-for")),
    *(f"registry.{name}/1.data" for name in ("define-server", "offline", "online", "status", "undefine-server")),
)

REMOVED = {
    "covey: lost LeasesUnavailable",
    "covey.LeasesUnavailable: removed",
    # Only `bus.subscribe` can create one.
    *(f"covey.Subscription: {change}" for change in ("lost $1 owner", "lost $2 spec", "requires receiver")),
    *(f"covey/{result}.servers[]: lost outdated boolean" for result in SHOWING_SERVERS),
}
"""What was removed on purpose. The changelog lists what users could have relied on."""

WAITING_BY_DEFAULT = (
    *(f"cluster {name}" for name in ("define", "offline", "online")),
    *(f"node {name}" for name in ("define", "online", "replace")),
    *(f"registry {name}" for name in ("define-server", "online")),
)

RESTRICTED = {
    *(f"covey {name}: lost {option}" for name in WAITING_BY_DEFAULT for option in ("--wait", "--no-wait")),
}
"""What needs a higher role, or has a safer default. The changelog lists it."""


def test_the_interface_of_the_previous_release_is_kept() -> None:
    released = yaml.load((FIXTURES / PREVIOUS / "interface.yaml").read_bytes(), yaml.CSafeLoader)
    assert len(released) > 500
    assert set(breaks(released, current())) == REMOVED | RESTRICTED


def test_removals_and_new_requirements_are_breaks_but_additions_are_not() -> None:
    released = {"a": ["--count=1", "!$1"], "b": []}
    assert list(breaks(released, {"a": ["--count=1", "--new"], "b": [], "c": ["!$1"]})) == []
    assert list(breaks(released, {"a": ["--count=2", "!$1", "!$2"]})) == [
        "a: lost --count=1",
        "a: requires $2",
        "b: removed",
    ]
