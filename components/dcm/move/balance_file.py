"""Schema and validation of the `covey cluster balance` file. Finding codes start with `balance.`."""

import datetime
import os
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal

from covey.config.fields.field_types import Days, Hours
from covey.config.fields.strict_model import StrictModel
from covey.config.fields.time_windows import is_in_window
from covey.config.loading.error_messages import suggestion_hint
from covey.config.loading.findings import Problem, quoted
from covey.config.loading.loader import load
from pydantic import Field

Minimums = Annotated[dict[str, Annotated[int, Field(ge=0)]], Field(min_length=1)]


class WhenSection(StrictModel):
    """A schedule entry. The first matching entry applies."""

    days: Days = Field(default="mon-sun", description="`mon-fri`, `sat,sun`.")
    hours: Hours | None = Field(
        default=None,
        description="`08:00-18:00` in local time. A range that spans midnight belongs to its first day.",
    )
    clusters: Minimums = Field(description="Minimum nodes per cluster in this period; 0 for unlisted clusters.")


class PoolSection(StrictModel):
    """A set of movable nodes and the minimum number each cluster needs."""

    nodes: Annotated[tuple[str | int, ...], Field(min_length=1)] = Field(
        description="Node names or numbers in the current cluster. Each must be defined to all listed clusters."
    )
    clusters: Minimums = Field(description="Minimum nodes per cluster when no schedule entry matches.")
    schedule: tuple[WhenSection, ...] = Field(default=(), description="Overrides by time; the first match applies.")


class BalanceFile(StrictModel):
    """The whole file."""

    covey: Literal[1] = Field(description="Version of this format.")
    pools: Annotated[dict[str, PoolSection], Field(min_length=1)] = Field(description="The pools by name.")


def load_balance(path: str | os.PathLike[str]) -> BalanceFile:
    """Load a balance file. Raises InvalidFile with all findings."""
    return load(path, BalanceFile, env={}, prefix="balance.", check=_check_pools)


def minimums_at(pool: PoolSection, now: datetime.datetime) -> tuple[dict[str, int], str]:
    """Return the minimum per cluster at a local time, and the schedule entry that sets it."""
    for when in pool.schedule:
        if is_in_window(now, when.days, when.hours or ""):
            # A cluster that the entry omits has the minimum 0, so it keeps only nodes that no other cluster needs.
            return {**dict.fromkeys(pool.clusters, 0), **when.clusters}, f"{when.days} {when.hours or ''}".strip()
    return dict(pool.clusters), "always" if not pool.schedule else "at all other times"


def _check_pools(data: Any, _: Mapping[str, Any]) -> Iterator[Problem]:
    """Yield the problems that involve several fields. The data is not validated yet, so any type may occur."""
    seen: dict[str, str] = {}
    pools = data.get("pools") if isinstance(data, Mapping) else None
    for name, pool in pools.items() if isinstance(pools, Mapping) else ():
        if not isinstance(pool, Mapping):
            continue
        nodes: list[Any] = value if isinstance(value := pool.get("nodes"), list) else []
        for position, node in enumerate(nodes):
            if str(node) in seen:
                message = f"node {quoted(str(node))} is already in pool {quoted(seen[str(node)])}"
                yield Problem(("pools", name, "nodes", position), "duplicate_node", message, "list each node only once")
            seen[str(node)] = name
        pool_clusters: Mapping[str, Any] = value if isinstance(value := pool.get("clusters"), Mapping) else {}
        yield from _check_total(("pools", name, "clusters"), pool_clusters, len(nodes))
        schedule: list[Any] = value if isinstance(value := pool.get("schedule"), list) else []
        for position, when in enumerate(schedule):
            path = ("pools", name, "schedule", position, "clusters")
            clusters = when.get("clusters") if isinstance(when, Mapping) else None
            yield from _check_total(path, clusters, len(nodes))
            for cluster in clusters if isinstance(clusters, Mapping) and pool_clusters else ():
                if cluster not in pool_clusters:
                    message = f"{quoted(cluster)} is not one of the pool's clusters"
                    yield Problem(
                        (*path, cluster),
                        "unknown_cluster",
                        message,
                        suggestion_hint(cluster, pool_clusters),
                        at_key=True,
                    )


def _check_total(path: tuple[str | int, ...], clusters: Any, nodes: int) -> Iterator[Problem]:
    # `isinstance` would accept a boolean. The model reports values that are not integers.
    if isinstance(clusters, Mapping) and all(type(number) is int for number in clusters.values()):
        total = sum(clusters.values())
        if total > nodes:
            message = f"the clusters need {total} nodes in total, but the pool has {nodes}"
            yield Problem(path, "too_many", message, "lower the minimums, or add nodes to the pool")
