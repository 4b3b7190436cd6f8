"""`covey cluster balance`: plan and apply node moves from a pool file."""

import datetime
from typing import TYPE_CHECKING, TypedDict

import click
from covey.cli.core.output import Block, Table, print_note
from covey.cli.core.session import Session, run_query
from covey.components.operations.hazards import UNSAFE_HINT, IfSafe, guarding
from covey.components.operations.node_numbers import number_by_name
from covey.components.operations.waiting import poll_until
from covey.errors import CoveyError, InvalidFile, MoveFailed, Refused

if TYPE_CHECKING:
    from covey.components.dcm.move.balance_file import BalanceFile
    from covey.components.dcm.move.balance_planner import MoveOutcome
    from covey.components.interfaces.nodes import ErrorSummary, NodePlacement


class Report(TypedDict):
    """The result of the command."""

    moves: list[MoveOutcome]


def run_balance(file: str, apply: bool, at: datetime.datetime | None, if_safe: IfSafe) -> int:
    """Print the planned moves, and run them if `apply` is set."""
    from covey.components.dcm.move.balance_file import load_balance

    balance_file = load_balance(file)

    async def request(session: Session) -> Report:
        moves = await _plan_moves(session, balance_file, at or datetime.datetime.now())  # noqa: DTZ005  (schedules use local time)
        if not (apply and moves):
            return {"moves": moves}
        here = session.bus.node.cluster_name
        leaving = [move.number for move in moves if move.source == here]
        async with guarding(session, if_safe, "node", leaving):
            return {"moves": await _run_moves(session, moves, if_safe)}

    return run_query(request, _render, timeout=600 if apply else 30, code=_exit_code)


async def _plan_moves(session: Session, balance_file: BalanceFile, now: datetime.datetime) -> list[MoveOutcome]:
    from covey.components.dcm.move.balance_file import minimums_at
    from covey.components.dcm.move.balance_planner import MoveOutcome, Pool, plan_moves
    from msgspec.structs import asdict

    nodes = await session.dcm().node_ls()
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
    places = await session.dcm().cluster_places(numbers=pool_numbers)
    plan = plan_moves(pools, {place.number: place for place in places}, session.bus.node.number)
    session.warnings += plan.notes
    return [MoveOutcome(**asdict(move)) for move in plan.moves]


async def _run_moves(session: Session, moves: list[MoveOutcome], if_safe: IfSafe) -> list[MoveOutcome]:
    """Run the moves in order, stopping at the first failure, and return their outcomes."""
    import asyncio

    from covey.components.interfaces.nodes import ErrorSummary
    from msgspec.structs import replace

    now = asyncio.get_running_loop().time
    here = session.bus.node.cluster_name
    outcomes = [replace(move, state="not tried") for move in moves]
    for index, move in enumerate(moves):
        start = now()
        print_note(f"{move.name}: {move.source} to {move.to}: {move.reason}")
        try:
            # The services of another cluster cannot be seen here, so the node checks them.
            checks_services = if_safe is not False and move.source != here
            await session.dcm().node_send(number=move.number, to=move.to, if_safe=checks_services)
            async with session.extending_timeout_for_stops(move.number):
                await _wait_for_move(session, move)
        except CoveyError as error:
            if index == 0 and error.details.get("is_hazard"):  # Nothing was changed.
                raise Refused(error.message, UNSAFE_HINT) from None
            outcomes[index] = replace(move, state="failed", error=ErrorSummary.from_error(error))
            break
        outcomes[index] = replace(move, state="done", ms=round((now() - start) * 1000, 1))
    return outcomes


async def _wait_for_move(session: Session, move: MoveOutcome) -> None:
    from covey.components.interfaces.nodes import NodePlacement

    is_local = move.number == session.bus.node.number

    async def locate() -> NodePlacement:
        if not is_local:
            return (await session.dcm().cluster_places(numbers=[move.number]))[0]
        # This session moves to the other cluster with its node, which may have another number there.
        progress = await session.dcm().node_moving()
        state = "online" if progress.state == "idle" else ""
        return NodePlacement(move.number, move.name, progress.to, state, move=progress)

    def has_ended(location: NodePlacement) -> bool:
        arrived = location.cluster == move.to and location.state == "online"
        return arrived or move_error(location) is not None

    def move_error(location: NodePlacement) -> ErrorSummary | None:
        last_move = location.move
        return last_move.error if last_move and last_move.state == "idle" and last_move.to == move.to else None

    location = await poll_until(
        session,
        locate,
        lambda location: f"{move.name} in {location.cluster or 'none'}, {location.state}",
        has_ended,
        f"{move.name} to be in {move.to}",
    )
    if error := move_error(location):
        raise MoveFailed(f"{move.name} failed to move to {move.to}: {error.message}", error.hint)


def _render(report: Report) -> list[Block]:
    rows = [
        (
            move.number,
            move.name,
            move.source,
            move.to,
            move.state if move.ms is None else f"{move.state}, {move.ms:.0f} ms",
            move.error.message if move.error else move.reason,
        )
        for move in report["moves"]
    ]
    return [Table(("number", "name", "from", "to", "state", "reason"), rows, "no moves needed")]


def _exit_code(report: Report) -> int:
    return 1 if any(move.error for move in report["moves"]) else 0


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
