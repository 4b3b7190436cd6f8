"""Repeats the failed parts of a survey, because a busy host can miss one timeout without any fault."""

from collections.abc import Awaitable, Callable

from covey.bus.rpc.calls.fan_out import call_each
from covey.components.interfaces.health import Health
from msgspec.structs import replace

from .checks import Survey


async def confirm_failures(survey: Survey, query: Callable[[int], Awaitable[object]]) -> Survey:
    """Return the survey with only the failures that occur twice. `query` returns a node's `Health` if it responds.

    A silent node is asked again only if it is in the view. Otherwise liveness has already confirmed its failure.
    """
    members = {node.number for node in survey.status.nodes if node.state != "offline"}
    late = await _query_all(sorted(survey.silent.keys() & members), query)
    silent = {number: reason for number, reason in survey.silent.items() if number not in late}
    reports, absent = (*survey.health, *late.values()), silent.keys() | survey.elsewhere
    doubtful = [
        health.number
        for health in reports
        if any(probe.problem and probe.node not in absent for probe in health.report.probes)
    ]
    repeated = await _query_all(doubtful, query)
    confirmed = [_merge(each, repeated.get(each.number)) if each.number in doubtful else each for each in reports]
    return replace(survey, health=tuple(confirmed), silent=silent)


async def _query_all(numbers: list[int], query: Callable[[int], Awaitable[object]]) -> dict[int, Health]:
    results = await call_each(numbers, query)
    return {number: result for number, result in results.items() if isinstance(result, Health)}


def _merge(first: Health, second: Health | None) -> Health:
    """Give each failed probe the result of its repetition. Without one, it shows nothing and is left out."""
    repeated = {probe.endpoint: probe for probe in second.report.probes} if second else {}
    probes = [repeated.get(probe.endpoint) if probe.problem else probe for probe in first.report.probes]
    report = replace(first.report, probes=tuple(probe for probe in probes if probe is not None))
    if second is None:
        return replace(first, report=report)
    black_holes = second.black_holes or first.black_holes
    return replace(first, report=report, linked=(*first.linked, *second.linked), black_holes=black_holes)
