"""`call_all`: one call to all nodes, or to those with some labels.

The nodes come from the local copy of the cluster's configuration, which needs neither a quorum nor another node.
"""

import asyncio
import random
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from covey.bus.rpc.calls.fan_out import call_each
from covey.bus.rpc.client import Client
from covey.bus.rpc.component_context import Local
from covey.bus.rpc.header_context import housekeeping
from covey.bus.rpc.services.service import current_cause
from covey.components.interfaces.dcm import call_dcm
from covey.config.labels import key_problem, matches, value_problem
from covey.errors import NotDefined, Timeout, UsageError

if TYPE_CHECKING:
    from pydantic import BaseModel


async def call_all(
    bus: Client,
    service: str,
    verb: str,
    arguments: Mapping[str, Any] | BaseModel | None,
    /,
    *,
    nodes: Mapping[str, str] | None,
    timeout: float | None,
    cause: str = "",
    cluster: str = "",
    **keywords: Any,
) -> dict[str, Any]:
    """Implement `Connection.call_all` for any client."""
    if "node" in keywords:
        hint = "select nodes with `nodes`, or pass the method's arguments as a mapping"
        raise UsageError("call_all has no option `node`", hint)
    if nodes is not None:
        _check_selector(nodes)
    cause = cause or current_cause.get() or _new_trace_id(bus)

    now = asyncio.get_running_loop().time
    started_at = now()
    with housekeeping():
        local = await call_dcm(bus, timeout=timeout, cause=cause, cluster=cluster).local()
    numbers = _select_nodes(local, nodes or {})
    if timeout is not None:
        timeout -= now() - started_at
        if timeout <= 0:
            raise Timeout(f"'{service}.{verb}' was not called: listing the nodes took all the time")
    # If this node moved to another cluster now, the same numbers would mean other nodes.
    cluster = cluster or local.cluster_id

    async def call(name: str) -> Any:
        return await bus.call(
            service, verb, arguments, node=numbers[name], timeout=timeout, cause=cause, cluster=cluster, **keywords
        )

    return await call_each(numbers, call)


def _new_trace_id(bus: Client) -> str:
    """Return an id in the form of a single call's, whose beginning tells a tap who has begun the trace."""
    return f"{bus.name}@{bus.node.number}#{random.SystemRandom().getrandbits(40)}"


def _check_selector(selector: object) -> None:
    hint = 'pass labels such as {"role": "web"}, or omit `nodes` for all nodes'
    if not isinstance(selector, Mapping) or not selector:
        raise UsageError("`nodes` must be a mapping with at least one label", hint)
    for key, value in selector.items():
        if problem := key_problem(key) or value_problem(key, value):
            raise UsageError(problem, hint)


def _select_nodes(local: Local, selector: Mapping[str, str]) -> dict[str, int]:
    """Return the numbers of the matching nodes by name, in ascending order."""
    if not local.cluster_id:
        raise NotDefined("this node is in no cluster", "see `covey node show`")
    return {node["name"]: number for number, node in sorted(local.nodes.items()) if matches(selector, node["labels"])}
