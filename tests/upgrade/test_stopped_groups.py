"""A cluster that 0.6.0 has filled with empty groups gets room after its upgrade. Part of long suite `upgrade`."""

import subprocess
from collections.abc import Iterable

import pytest
from covey import testing
from covey.testing import Node
from support.waiting import block_until
from upgrade.mixed_cluster import bootstrap, nodes_of, upgrade
from upgrade.releases import V0_6

pytestmark = pytest.mark.long

MAX_GROUPS = 50
LIMITS = {"max_groups": MAX_GROUPS, "max_empty_groups": 4, "min_empty_duration": 1.0, "forget_interval": 1.0}

LOWER_LIMITS = f"""
from functools import partial
from covey.components.groups import settings
known = {{name: value for name, value in {LIMITS}.items() if hasattr(settings.Settings, name)}}
settings.Settings = partial(settings.Settings, **known)
"""
"""Runs first in each daemon of either release, because no node file can set these limits."""

MEMBER = """
import asyncio, sys, covey

async def use(bus, name):
    try:
        async with bus.group(name) as group:
            joined = await anext(group)
            assert (joined.kind, joined.missed) == ("joined", 0)
            return await group.broadcast("hello")
    except (covey.errors.Refused, covey.errors.Timeout):
        return 0

async def main():
    async with covey.connect() as bus:
        print(max([await use(bus, name) for name in sys.argv[1:]]))

asyncio.run(main())
"""


def use_groups(node: Node, names: Iterable[str]) -> int:
    """Send a message in each group and leave it. Return the highest sequence number, or 0 if all were refused."""
    return int(subprocess.check_output([node.python, "-Pc", MEMBER, *names], env=node.environment))


def test_a_full_cluster_forgets_its_empty_groups_after_the_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(testing, "_START", LOWER_LIMITS + testing._START)
    with nodes_of(V0_6, isolation="inline") as (node,):
        bootstrap(node)
        sequence = use_groups(node, ["oldest"])
        use_groups(node, (f"job-{number}" for number in range(MAX_GROUPS)))
        assert not use_groups(node, ["new"])
        upgrade(node)
        block_until(lambda: use_groups(node, ["new"]))
        node.wait(
            "few groups in the log",
            lambda page: len({entry["slot"] for entry in page["entries"]}) < MAX_GROUPS / 3,
            ask=("registry", "system"),
            kind="group",
        )
        assert use_groups(node, ["oldest"]) > sequence
