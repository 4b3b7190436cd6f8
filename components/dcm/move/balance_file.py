"""Schema and validation of the `covey cluster balance` file. Finding codes start with `balance.`."""

from __future__ import annotations

import datetime
import os
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field

from ....config.fields.field_types import Days, Hours
from ....config.fields.time_windows import is_in_window
from ....config.loading.error_locator import Problem
from ....config.loading.error_messages import suggestion_hint
from ....config.loading.findings import quoted
from ....config.loading.loader import load

Wanted = Annotated[dict[str, Annotated[int, Field(ge=0)]], Field(min_length=1)]


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class WhenSection(_Section):
    """A schedule entry. The first matching entry applies."""

    days: Days = Field(default="mon-sun", description="`mon-fri`, `sat,sun`.")
    hours: Hours | None = Field(
        default=None,
        description="`08:00-18:00` in local time. A range that spans midnight belongs to its first day.",
    )
    clusters: Wanted = Field(description="Minimum nodes per cluster in this period; 0 for unlisted clusters.")


class PoolSection(_Section):
    """A set of movable nodes and the minimum number each cluster needs."""

    nodes: Annotated[tuple[str | int, ...], Field(min_length=1)] = Field(
        description="Node names or numbers in the current cluster. Each must be defined to all listed clusters."
    )
    clusters: Wanted = Field(description="Minimum nodes per cluster when no schedule entry matches.")
    schedule: tuple[WhenSection, ...] = Field(default=(), description="Overrides by time; the first match applies.")


class BalanceFile(_Section):
    """The whole file."""

    covey: Literal[1] = Field(description="Version of this format.")
    pools: Annotated[dict[str, PoolSection], Field(min_length=1)] = Field(description="The pools by name.")


def load_balance(path: str | os.PathLike[str]) -> BalanceFile:
    """Load a balance file. Raises InvalidFile with all findings."""
    return load(path, BalanceFile, env={}, prefix="balance.", check=_check)


def wanted_now(pool: PoolSection, now: datetime.datetime) -> tuple[dict[str, int], str]:
    """Return the minimum per cluster at a local time, and the schedule entry that sets it."""
    for when in pool.schedule:
        if is_in_window(now, when.days, when.hours or ""):
            # clusters that are not named then want none of them, and may keep what nobody else wants
            return {**dict.fromkeys(pool.clusters, 0), **when.clusters}, f"{when.days} {when.hours or ''}".strip()
    return dict(pool.clusters), "always" if not pool.schedule else "at all other times"


def _check(data: Any, _: Mapping[str, Any]) -> Iterator[Problem]:
    seen: dict[str, str] = {}
    pools = data.get("pools") if isinstance(data, Mapping) else None
    for name, pool in pools.items() if isinstance(pools, Mapping) else ():
        if not isinstance(pool, Mapping):
            continue
        nodes: list[Any] = found if isinstance(found := pool.get("nodes"), list) else []
        for position, node in enumerate(nodes):
            if str(node) in seen:
                text = f"node {quoted(str(node))} is already in pool {quoted(seen[str(node)])}"
                yield Problem(("pools", name, "nodes", position), "duplicate_node", text, "list each node only once")
            seen[str(node)] = name
        named: Mapping[str, Any] = found if isinstance(found := pool.get("clusters"), Mapping) else {}
        yield from _sum(("pools", name, "clusters"), named, len(nodes))
        schedule: list[Any] = found if isinstance(found := pool.get("schedule"), list) else []
        for position, when in enumerate(schedule):
            at = ("pools", name, "schedule", position, "clusters")
            clusters = when.get("clusters") if isinstance(when, Mapping) else None
            yield from _sum(at, clusters, len(nodes))
            for cluster in clusters if isinstance(clusters, Mapping) and named else ():
                if cluster not in named:
                    text = f"{quoted(cluster)} is not one of the pool's clusters"
                    yield Problem((*at, cluster), "unknown_cluster", text, suggestion_hint(cluster, named), at_key=True)


def _sum(at: tuple[str | int, ...], clusters: Any, nodes: int) -> Iterator[Problem]:
    if isinstance(clusters, Mapping) and all(type(number) is int for number in clusters.values()):
        total = sum(clusters.values())
        if total > nodes:
            text = f"the clusters need {total} nodes in total, but the pool has {nodes}"
            yield Problem(at, "too_many", text, "lower the minimums, or add nodes to the pool")
