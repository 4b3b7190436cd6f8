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


def balance(file: str, apply: bool, at: datetime.datetime | None) -> int:
    """Print the planned moves, and run them if `apply` is set."""
    from ...components.dcm.move.balance_file import load_balance

    wanted = load_balance(file)

    async def ask(session: Session) -> Any:
        plan = await _plan_moves(session, wanted, at or datetime.datetime.now())  # noqa: DTZ005  (schedules use local time)
        session.warnings += plan.pop("notes")
        if apply:
            await _carry_out(session, plan["moves"])
        return plan

    return run_query(ask, _blocks, timeout=600 if apply else 30, code=_code)


async def _plan_moves(session: Session, wanted: Any, now: datetime.datetime) -> dict[str, Any]:
    import msgspec

    from ...components.dcm.move.balance_file import wanted_now
    from ...components.dcm.move.balance_planner import Place, Pool, plan

    listed = await session.call("dcm", "node_ls")
    pools: list[Pool] = []
    owners: dict[int, str] = {}
    for name, pool in wanted.pools.items():
        numbers = [node if isinstance(node, int) else number_by_name(listed, node) for node in pool.nodes]
        for number, written in zip(numbers, pool.nodes, strict=True):
            if number in owners:  # listed by both name and number, which file validation cannot detect
                text = f"{written!r} in pool {name!r} is node {number}, which is already in pool {owners[number]!r}"
                raise InvalidFile(text, "list each node once, in one pool")
            owners[number] = name
        counts, why = wanted_now(pool, now)
        pools.append(Pool(name, tuple(numbers), counts, why))
    asked = sorted({number for pool in pools for number in pool.nodes})
    places = [msgspec.convert(each, Place) for each in await session.call("dcm", "cluster_places", numbers=asked)]
    found = plan(pools, {place.number: place for place in places}, session.bus.node.number)
    plain = msgspec.to_builtins(found)
    moves = [{**move, "state": "planned", "ms": None, "error": None} for move in plain["moves"]]
    return {"moves": moves, "notes": list(plain["notes"])}


async def _carry_out(session: Session, moves: list[dict[str, Any]]) -> None:
    """Run the moves in order, stopping at the first failure."""
    import asyncio

    now = asyncio.get_running_loop().time
    for move in moves:
        began = now()
        print_note(f"{move['name']}: {move['from']} to {move['to']}: {move['reason']}")
        try:
            await session.call("dcm", "node_send", number=move["number"], to=move["to"])
            async with session.allowing_for_stops(move["number"]):
                await _until_there(session, move)
        except CoveyError as why:
            move["state"], move["error"] = "failed", {"code": why.code, "message": why.message, "hint": why.hint}
            for rest in moves[moves.index(move) + 1 :]:
                rest["state"] = "not tried"
            return
        move["state"], move["ms"] = "done", round((now() - began) * 1000, 1)


async def _until_there(session: Session, move: dict[str, Any]) -> None:
    if move["number"] == session.bus.node.number:  # this session moves to the other cluster with its node

        async def ask() -> Any:
            moving = await session.call("dcm", "node_moving")
            return {"cluster": moving["to"], "state": "online" if moving["state"] == "idle" else "", "move": moving}
    else:

        async def ask() -> Any:
            return (await session.call("dcm", "cluster_places", numbers=[move["number"]]))[0]

    def over(place: Any) -> bool:
        there = place["cluster"] == move["to"] and place["state"] == "online"
        return there or bool(failed(place))

    def failed(place: Any) -> Any:
        moved = place["move"]
        return moved["error"] if moved and moved["state"] == "idle" and moved["to"] == move["to"] else None

    place = await poll_until(
        session,
        ask,
        lambda place: f"{move['name']} in {place['cluster'] or 'none'}, {place['state']}",
        over,
        f"{move['name']} to be in {move['to']}",
    )
    if error := failed(place):
        raise MoveFailed(f"{move['name']} failed to move to {move['to']}: {error['message']}", error["hint"])


def _blocks(data: dict[str, Any]) -> list[Block]:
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


def _code(data: dict[str, Any]) -> int:
    return 1 if any(move["error"] for move in data["moves"]) else 0


def moment(_context: click.Context, _parameter: click.Parameter, value: str | None) -> datetime.datetime | None:
    """Parse a local time such as `2026-11-23 20:00`."""
    if value is None:
        return None
    try:
        return datetime.datetime.fromisoformat(value).replace(tzinfo=None)
    except ValueError:
        raise click.BadParameter(f"invalid date and time {value!r}; example: 2026-11-23 20:00") from None
