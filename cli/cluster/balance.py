"""`covey cluster balance`: plan and apply node moves from a pool file."""

from __future__ import annotations

import datetime
from typing import Any

import click

from ...errors import CoveyError, InvalidFile, MoveFailed
from ..core.node_names import number_by_name
from ..core.output import Block, Table, print_note
from ..core.session import Session, run_query
from ..core.waiting import poll_until


def run_balance(file: str, apply: bool, at: datetime.datetime | None) -> int:
    """Print the planned moves, and run them if `apply` is set."""
    from ...components.dcm.move.balance_file import load_balance

    balance_file = load_balance(file)

    async def request(session: Session) -> Any:
        plan = await _plan_moves(session, balance_file, at or datetime.datetime.now())  # noqa: DTZ005  (schedules use local time)
        session.warnings += plan.pop("notes")
        if apply:
            await _run_moves(session, plan["moves"])
        return plan

    return run_query(request, _render, timeout=600 if apply else 30, code=_exit_code)


async def _plan_moves(session: Session, balance_file: Any, now: datetime.datetime) -> dict[str, Any]:
    import msgspec

    from ...components.dcm.move.balance_file import minimums_at
    from ...components.dcm.move.balance_planner import NodePlacement, Pool, plan_moves

    nodes = await session.call("dcm", "node_ls")
    pools: list[Pool] = []
    owners: dict[int, str] = {}
    for name, pool in balance_file.pools.items():
        numbers = [node if isinstance(node, int) else number_by_name(nodes, node) for node in pool.nodes]
        for number, entry in zip(numbers, pool.nodes, strict=True):
            if number in owners:  # It is listed by name and by number, which file validation cannot detect.
                text = f"{entry!r} in pool {name!r} is node {number}, which is already in pool {owners[number]!r}"
                raise InvalidFile(text, "list each node once, in one pool")
            owners[number] = name
        counts, reason = minimums_at(pool, now)
        pools.append(Pool(name, tuple(numbers), counts, reason))
    pool_numbers = sorted({number for pool in pools for number in pool.nodes})
    places = [
        msgspec.convert(place, NodePlacement)
        for place in await session.call("dcm", "cluster_places", numbers=pool_numbers)
    ]
    planned = plan_moves(pools, {place.number: place for place in places}, session.bus.node.number)
    plain = msgspec.to_builtins(planned)
    moves = [{**move, "state": "planned", "ms": None, "error": None} for move in plain["moves"]]
    return {"moves": moves, "notes": list(plain["notes"])}


async def _run_moves(session: Session, moves: list[dict[str, Any]]) -> None:
    """Run the moves in order, stopping at the first failure."""
    import asyncio

    now = asyncio.get_running_loop().time
    for move in moves:
        start = now()
        print_note(f"{move['name']}: {move['from']} to {move['to']}: {move['reason']}")
        try:
            await session.call("dcm", "node_send", number=move["number"], to=move["to"])
            async with session.allowing_for_stops(move["number"]):
                await _wait_for_move(session, move)
        except CoveyError as error:
            move["state"], move["error"] = "failed", {"code": error.code, "message": error.message, "hint": error.hint}
            for skipped in moves[moves.index(move) + 1 :]:
                skipped["state"] = "not tried"
            return
        move["state"], move["ms"] = "done", round((now() - start) * 1000, 1)


async def _wait_for_move(session: Session, move: dict[str, Any]) -> None:
    if move["number"] == session.bus.node.number:  # This session moves to the other cluster with its node.

        async def locate() -> Any:
            moving = await session.call("dcm", "node_moving")
            return {"cluster": moving["to"], "state": "online" if moving["state"] == "idle" else "", "move": moving}
    else:

        async def locate() -> Any:
            return (await session.call("dcm", "cluster_places", numbers=[move["number"]]))[0]

    def has_ended(location: Any) -> bool:
        arrived = location["cluster"] == move["to"] and location["state"] == "online"
        return arrived or bool(move_error(location))

    def move_error(location: Any) -> Any:
        last_move = location["move"]
        return (
            last_move["error"] if last_move and last_move["state"] == "idle" and last_move["to"] == move["to"] else None
        )

    location = await poll_until(
        session,
        locate,
        lambda location: f"{move['name']} in {location['cluster'] or 'none'}, {location['state']}",
        has_ended,
        f"{move['name']} to be in {move['to']}",
    )
    if error := move_error(location):
        raise MoveFailed(f"{move['name']} failed to move to {move['to']}: {error['message']}", error["hint"])


def _render(data: dict[str, Any]) -> list[Block]:
    rows = [
        (
            move["number"],
            move["name"],
            move["from"],
            move["to"],
            move["state"] if move["ms"] is None else f"{move['state']}, {move['ms']:.0f} ms",
            move["error"]["message"] if move["error"] else move["reason"],
        )
        for move in data["moves"]
    ]
    return [Table(("number", "name", "from", "to", "state", "reason"), rows, "no moves needed")]


def _exit_code(data: dict[str, Any]) -> int:
    return 1 if any(move["error"] for move in data["moves"]) else 0


def parse_local_time(
    _context: click.Context, _parameter: click.Parameter, value: str | None
) -> datetime.datetime | None:
    """Parse a local time such as `2026-11-23 20:00`."""
    if value is None:
        return None
    try:
        return datetime.datetime.fromisoformat(value).replace(tzinfo=None)
    except ValueError:
        raise click.BadParameter(f"invalid date and time {value!r}; example: 2026-11-23 20:00") from None
