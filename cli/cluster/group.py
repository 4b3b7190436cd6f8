"""`covey group`: inspect and manage process groups. Only `join` makes the caller a member."""

from typing import TYPE_CHECKING, Any

import click
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.node_names import lookup_node_names
from covey.cli.core.options import DURATION, settings
from covey.cli.core.output import Block, Fields, Stream, Table, format_cell
from covey.cli.core.session import Session, run_in_session, run_query
from covey.cli.core.waiting import confirm_subject, yes_option
from covey.components.operations.node_numbers import node_number
from covey.errors import Refused

if TYPE_CHECKING:
    from covey.components.client.groups import GroupEvent, GroupEvents
    from covey.components.interfaces.groups import (
        Default,
        GroupDetails,
        GroupMember,
        GroupPosition,
        GroupSummary,
        NamedMember,
        VoteTranscript,
    )

command = CommandGroup(
    "group",
    help="Inspect and manage process groups.\n\n"
    "All members of a group see joins, leaves, failures and messages in the same order, and the outcome of a "
    "vote applies to all of them. Groups named sys.* belong to covey.",
)


@command.subcommand("ls", examples=["covey group ls", "covey group ls -o json"])
def ls() -> int:
    """List groups with their member count, view and number of events."""

    def render(data: list[GroupSummary]) -> list[Block]:
        rows = [(group.name, group.members, group.view, group.sequence) for group in data]
        return [Table(("name", "members", "view", "messages"), rows, "no groups")]

    return run_query(lambda session: session.groups().ls(), render)


def _with_name(member: GroupMember, names: dict[int, str]) -> NamedMember:
    from covey.components.interfaces.groups import NamedMember
    from msgspec import UNSET

    return NamedMember(member.node, member.boot_id, member.member, member.joined, names.get(member.node, UNSET))


def _format_member(member: GroupMember, names: dict[int, str]) -> str:
    return f"{member.member}@{names.get(member.node, member.node)}"


@command.subcommand("show", examples=["covey group show sys.registry", "covey group show sys.registry -o json"])
@click.argument("name")
def show(name: str) -> int:
    """Show a group's view, phase, state value and members in join order."""
    names: dict[int, str] = {}

    async def request(session: Session) -> GroupDetails:
        from msgspec.structs import replace

        group = await session.groups().show(name=name)
        names.update(await lookup_node_names(session))
        return replace(group, members=tuple(_with_name(member, names) for member in group.members))

    def render(group: GroupDetails) -> list[Block]:
        fields = Fields([("name", group.name), ("view", group.view), ("phase", group.phase), ("state", group.state)])
        rows = [(names.get(member.node, member.node), member.member) for member in group.members]
        return [fields, "", Table(("node", "member"), rows, "no members")]

    return run_query(request, render)


count_option = click.option("--count", type=click.IntRange(min=1), metavar="N", help="Stop after N events.")


@command.subcommand("watch", examples=["covey group watch db", "covey group watch db --count 1 -o json"])
@click.argument("name")
@count_option
def watch(name: str, count: int | None) -> int:
    """Stream a group's events without joining it.

    The group does not have to exist yet. Runs until Ctrl-C or --count events.
    """

    async def follow(session: Session) -> int:
        from covey.components.client.groups import GroupEvents

        stream = Stream(settings())
        stream.print_status(f"watching {name}; press Ctrl-C to stop")
        return await _print_events(session, stream, GroupEvents(session.bus, name), count)

    return run_in_session(follow, endless=True)


@command.subcommand(
    "join",
    examples=[
        "covey group join db",
        "covey group join db --vote approve --count 5",
        "covey group join db --voted expel",
    ],
)
@click.argument("name")
@click.option("--value", metavar="TEXT", help="Initial state value, if this creates the group.")
@click.option(
    "--voted",
    multiple=True,
    type=click.Choice(("join", "expel", "state")),
    help="Operation that requires a vote, if this creates the group. Repeatable.",
)
@click.option("--vote", type=click.Choice(("approve", "reject")), help="Vote on every proposal (default: none).")
@count_option
def join(name: str, value: str | None, voted: tuple[str, ...], vote: str | None, count: int | None) -> int:
    """Join a group and stream its events, starting with this join.

    Leaves the group on Ctrl-C or after --count events. Exits with code 5 if this member is expelled, or is declared
    failed because its node left the cluster.
    """

    async def follow(session: Session) -> int:
        from covey.components.client.groups import Group

        stream = Stream(settings())
        async with Group(session.bus, name, value, voted) as group:
            if vote is not None:
                group.vote(lambda proposal: vote)
            stream.print_status(f"joined {name}; press Ctrl-C to leave")
            return await _print_events(session, stream, group, count)

    return run_in_session(follow, endless=True)


async def _print_events(session: Session, stream: Stream, events: GroupEvents, count: int | None) -> int:
    printed = 0
    names: dict[int, str] = {}
    async for event in events:
        if any(member.node not in names for member in event.who):  # The node may have been defined since.
            names |= await lookup_node_names(session)
        stream.line(_event_data(event, names), _format_event(event, names))
        printed += 1
        if printed == count:
            return 0
    if event.kind == "expelled":
        raise Refused(f"this member was expelled from the group {events.name}: {event.body or 'no reason given'}")
    if event.kind == "failed":  # The stream ends only on this member's own failure.
        raise Refused(
            f"this member was declared failed in group {events.name}", "its node left the cluster; join again"
        )
    return 0


def _event_data(event: GroupEvent, names: dict[int, str]) -> dict[str, Any]:
    members = [
        {"node": member.node, "member": member.member, "node_name": names.get(member.node)} for member in event.who
    ]
    fields = {"kind": event.kind, "sequence": event.sequence, "view": event.view, "who": members, "body": event.body}
    return {**fields, "members": len(event.members), "missed": event.missed}


def _format_event(event: GroupEvent, names: dict[int, str]) -> str:
    members = ", ".join(_format_member(member, names) for member in event.who)
    missed = f"({event.missed} earlier events missed)  " if event.missed else ""
    body = "" if event.body is None else f"  {format_cell(event.body)}"
    return f"{event.sequence:>8}  {missed}{event.kind:<8}  {members}{body}"


def _render_sequence(data: GroupPosition) -> list[Block]:
    return [f"done, event {data.sequence} of {data.group}"]


@command.subcommand(
    "expel", examples=["covey group expel db client-7 --reason 'not responding'", "covey group expel db app@n2 --yes"]
)
@click.argument("name")
@click.argument("member")
@click.option("--reason", default="", metavar="TEXT", help="Reason, sent to all members including the expelled one.")
@yes_option
def expel(name: str, member: str, reason: str, yes: bool) -> int:
    """Expel a member from a group.

    MEMBER is a name from `covey group show`, or NAME@NODE if the name is ambiguous. The member is notified and may
    rejoin. Exits with code 5 if the group votes on expulsions and rejects this one.
    """

    async def read_namesakes(session: Session) -> object:
        members = (await session.groups().show(name=name)).members
        return [each for each in members if each.member in (member, member.rpartition("@")[0])]

    confirm_subject(f"Expel {member} from the group {name}?", yes, read_namesakes)

    async def request(session: Session) -> GroupPosition:
        client, at, node = member.rpartition("@")
        target = member
        if at and not node.isdecimal():  # The service knows only the nodes' numbers.
            target = f"{client}@{await node_number(session, node)}"
        return await session.groups().expel(group=name, member=target, reason=reason, outside=True)

    return run_query(request, _render_sequence)


@command.subcommand("state", examples=["covey group state db", "covey group state db ready"])
@click.argument("name")
@click.argument("value", required=False)
def state(name: str, value: str | None) -> int:
    """Show a group's state value, or set it to the string VALUE.

    Members receive the change in order with the group's messages.
    """

    async def request(session: Session) -> dict[str, Any]:
        if value is not None:
            await session.groups().set_state(group=name, value=value, outside=True)
            return {"name": name, "state": value}
        group = await session.groups().show(name=name)
        return {"name": name, "state": group.state}

    return run_query(request, lambda data: [format_cell(data["state"])])


@command.subcommand(
    "propose",
    examples=[
        "covey group propose db switch --phases 2",
        "covey group propose db stop --default approve --deadline 2s",
    ],
)
@click.argument("name")
@click.argument("text")
@click.option(
    "--phases", type=click.IntRange(min=1), default=1, show_default=True, help="Maximum voting rounds, 1 to 5."
)
@click.option(
    "--default",
    type=click.Choice(("approve", "reject")),
    default="reject",
    show_default=True,
    help="Vote counted for a member that does not vote.",
)
@click.option(
    "--deadline", type=DURATION, default="5s", show_default=True, metavar="TIME", help="Time limit per round."
)
def propose(name: str, text: str, phases: int, default: Default, deadline: float) -> int:
    """Propose TEXT to a group and wait for the result of the vote.

    The proposal is delivered to all members if all approve, or if the last round ends without a rejection. A single
    rejection aborts it (exit code 5).
    """

    async def request(session: Session) -> GroupPosition:
        return await session.groups().propose(
            group=name, body=text, phases=phases, default=default, deadline=deadline, outside=True
        )

    return run_query(request, _render_sequence, timeout=phases * deadline + 10.0)


@command.subcommand("broadcast", examples=["covey group broadcast db 'maintenance at noon'"])
@click.argument("name")
@click.argument("text")
def broadcast(name: str, text: str) -> int:
    """Send TEXT to all members of a group.

    Delivery is atomic and totally ordered with the group's other events.
    """
    return run_query(lambda session: session.groups().broadcast(group=name, body=text, outside=True), _render_sequence)


@command.subcommand("transcript", examples=["covey group transcript db", "covey group transcript db -o json"])
@click.argument("name")
def transcript(name: str) -> int:
    """Show a group's recent proposals with their votes and outcomes, oldest first."""
    names: dict[int, str] = {}

    async def request(session: Session) -> list[VoteTranscript]:
        from msgspec import UNSET
        from msgspec.structs import replace

        votes = await session.groups().transcript(name=name)
        names.update(await lookup_node_names(session))
        return [
            replace(
                vote,
                proposer=_with_name(vote.proposer, names),
                target=vote.target and _with_name(vote.target, names),
                votes=[replace(ballot, node_name=names.get(ballot.node, UNSET)) for ballot in vote.votes],
            )
            for vote in votes
        ]

    def render(data: list[VoteTranscript]) -> list[Block]:
        blocks: list[Block] = []
        for vote in data:
            proposer = _format_member(vote.proposer, names)
            target = f" {_format_member(vote.target, names)}" if vote.target else ""
            blocks.append(f"{vote.protocol}: {vote.op}{target} {format_cell(vote.body)} by {proposer}: {vote.outcome}")
            rows = [
                (ballot.phase, ballot.node_name or ballot.node, ballot.member, ballot.vote, ballot.why or ballot.how)
                for ballot in vote.votes
            ]
            blocks += [Table(("phase", "node", "member", "vote", "reason"), rows, "no votes"), ""]
        return blocks[:-1] or ["no votes yet"]

    return run_query(request, render)
