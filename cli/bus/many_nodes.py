"""`covey call` with `--node all` or `--label`."""

from typing import Any

from covey.cli.core.output import Block, Table, describe_error, to_json, to_plain
from covey.cli.core.session import Session, run_query
from covey.components.client.many_nodes import call_all
from covey.config.labels import explain_no_match
from covey.errors import Ambiguous, CoveyError, NotFound

from .rounded_numbers import refuse_for_decimals

Outcomes = dict[str, dict[str, Any]]
"""By the name of each node, either its `result` or its `error`."""

RESULTS_MARGIN_SECONDS = 5.0
"""How much later than the calls the command itself times out, so that a hung node does not cost the other results."""


def call_nodes(
    service: str, verb: str, arguments: dict[str, Any], rounded: dict[str, str], selector: dict[str, str]
) -> int:
    """Call the nodes that match, print each outcome, and return the exit code. An empty selector means all nodes."""

    async def request(session: Session) -> Outcomes:
        nodes = (await session.dcm().local()).nodes.values()
        if not selector and any(node["name"] == "all" for node in nodes):
            raise Ambiguous("one of the nodes is named 'all'", "call it by its number, or rename it")
        await refuse_for_decimals(session, service, verb, "any", rounded)
        timeout = session.remaining_seconds
        session.restart_timeout(timeout + RESULTS_MARGIN_SECONDS)
        bus = session.bus
        outcomes = await call_all(
            bus, service, verb, arguments, nodes=selector or None, timeout=timeout, cluster=bus.node.cluster_id
        )
        if not outcomes:
            raise NotFound(*explain_no_match(selector, [node["labels"] for node in nodes]))
        return {name: _describe(outcome) for name, outcome in outcomes.items()}

    return run_query(request, _render, code=lambda outcomes: int(any("error" in each for each in outcomes.values())))


def _describe(outcome: Any) -> dict[str, Any]:
    if isinstance(outcome, CoveyError):
        return {"error": describe_error(outcome)}
    return {"result": outcome}


def _render(outcomes: Outcomes) -> list[Block]:
    rows = []
    for name, outcome in outcomes.items():
        if error := outcome.get("error"):
            rows.append((name, error["code"], error["message"]))
        elif isinstance(outcome["result"], str | None):
            rows.append((name, "ok", outcome["result"]))
        else:
            rows.append((name, "ok", to_json(to_plain(outcome["result"]))))
    return [Table(("node", "status", "result"), rows)]
