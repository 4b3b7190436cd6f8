"""Converts the group state to the results that clients receive. Pure: no I/O."""

from collections.abc import Iterable

import msgspec
from covey.components.interfaces.groups import GroupMember, PolledEvent, RecordedVote, VoteCall, VoteTranscript

from .messages import CallVote, Event, Member, Tally, display_name


def format_member(member: Member) -> GroupMember:
    return GroupMember(member.node, member.boot_id, member.client, member.joined)


def format_members(members: Iterable[Member]) -> tuple[GroupMember, ...]:
    """Return members in the same order."""
    return tuple(map(format_member, members))


def format_value(body: bytes) -> msgspec.Raw | None:
    """Return a body or a state value. It is stored as MessagePack, so it is sent without being decoded."""
    return msgspec.Raw(body) if body else None


def format_event(event: Event) -> PolledEvent:
    who = format_members(event.who)
    return PolledEvent(event.fast, event.kind, event.sequence, event.view, who, format_value(event.body))


def format_call(call: CallVote) -> VoteCall:
    return VoteCall(
        protocol=call.protocol,
        phase=call.phase,
        phases=call.rules.phases,
        op=display_name(call.op),
        proposer=format_member(call.proposer),
        target=format_member(call.target) if call.target else None,
        body=format_value(call.body),
        default=call.rules.default,
        deadline=call.rules.deadline,
    )


def format_tally(tally: Tally) -> VoteTranscript:
    """Return a vote that has ended."""
    return VoteTranscript(
        protocol=tally.protocol,
        op=display_name(tally.op),
        proposer=format_member(tally.proposer),
        target=format_member(tally.target) if tally.target else None,
        body=format_value(tally.body),
        phases=tally.rules.phases,
        default=tally.rules.default,
        outcome=tally.outcome,
        votes=format_votes(tally),
    )


def format_votes(tally: Tally) -> list[RecordedVote]:
    """Return the votes of all rounds."""
    return [
        RecordedVote(phase, cast.node, cast.client, cast.vote, cast.reason, cast.origin)
        for phase, casts in enumerate(tally.rounds, 1)
        for cast in casts
    ]
