"""Validates local clients' requests and answers them or turns them into proposals. Pure: no I/O."""

from typing import Any

from covey import errors
from covey.bus.machine import Asked, Effect, Reply
from covey.bus.values.nesting import PORTABLE_DEPTH, measure
from covey.components.interfaces.groups import GroupDetails, GroupSummary

from .fast_sender import FastSender
from .fast_streams import Streams
from .local_voters import Voters
from .messages import UNNUMBERED, Member, Proposal, VoteRules
from .pollers import Pollers
from .proposer import Proposer
from .replica import Group, Replica
from .requests import (
    AwaitVote,
    Broadcast,
    CastVote,
    Expel,
    JoinGroup,
    LeaveGroup,
    ListGroups,
    Poll,
    ProposeVote,
    SetState,
    Show,
    Transcript,
    WriteRequest,
)
from .results import format_members, format_tally, format_value
from .settings import NAME, SYSTEM_PREFIX, Settings

VOTABLE_OPERATIONS = ("join", "expel", "state")
"""The operations for which a group can require a vote."""


class RequestHandler:
    """Handles local clients' requests. Writes are refused while `frozen`."""

    def __init__(
        self,
        node: int,
        settings: Settings,
        replica: Replica,
        streams: Streams,
        pollers: Pollers,
        proposer: Proposer,
        fast_sender: FastSender,
        voters: Voters,
        effects: list[Effect],
    ) -> None:
        self._node = node
        self._settings = settings
        self._replica = replica
        self._streams = streams
        self._pollers = pollers
        self._proposer = proposer
        self._fast_sender = fast_sender
        self._voters = voters
        self._effects = effects
        self.frozen = False

    def handle(self, now: float, call: Asked) -> None:
        """Handle a request. The reply to a write is sent once it is settled."""
        request, cause = call.question, call.cause  # `call.request` is only the id that the reply must carry.
        try:
            if isinstance(request, Poll):
                check_name(request.group)
                self._pollers.add(now, call.request, request, cause)
            elif isinstance(request, AwaitVote):
                self._voters.await_vote(now, call.request, request, cause)
            elif isinstance(request, Show | ListGroups | Transcript | CastVote):
                self._effects.append(Reply(call.request, self._handle_immediate(request), cause))
            else:
                self._handle_write(now, call)
        except errors.CoveyError as error:
            self._effects.append(Reply(call.request, error, cause))

    def _handle_immediate(self, request: Show | ListGroups | Transcript | CastVote) -> Any:
        """Return the result of a request that waits for neither an event nor a decision."""
        if isinstance(request, Show | Transcript):
            check_name(request.group)
        if isinstance(request, Show):
            return self._show(request.group)
        if isinstance(request, Transcript):
            return [format_tally(tally) for tally in self._existing_group(request.group).tallies]
        return self._list() if isinstance(request, ListGroups) else self._voters.cast(request)

    def _handle_write(self, now: float, call: Asked) -> None:
        """Validate a write against the local replica, then propose it or send it as a fast message."""
        request: WriteRequest = call.question
        request_id, cause = call.request, call.cause
        name, client = request.group, request.client
        validate_write(request, self._settings)
        if isinstance(request, JoinGroup) and name not in self._replica.groups:
            self._require_room()
        if self.frozen:
            raise self.frozen_error("nothing was changed")
        group = self._replica.get(name)
        is_member = (self._node, self._proposer.boot_id, client) in group.members
        # A node's proposals are decided in order, so an unsettled join or leave of this client counts as done.
        pending = self._proposer.pending_membership(name, client)
        if isinstance(request, JoinGroup):
            # A repeated join is answered at once. After a pending leave, it must be proposed to take effect.
            if is_member and pending is None:
                self._effects.append(Reply(request_id, self._proposer.build_response(group, "join", client), cause))
                return
        elif not isinstance(request, LeaveGroup) and request.outside:
            self._existing_group(name)  # A non-member can address only a group that has members.
        elif pending == "leaving" or (pending is None and not is_member):
            raise errors.NotMember(f"{client} is not a member of group {name}", "join it first")
        if isinstance(request, Broadcast) and request.fast:
            self._fast_sender.add(now, name, client, request.body, request_id, cause)
        else:
            self._proposer.add(now, name, build_proposal(request, group), request_id, cause)

    def _require_room(self) -> None:
        """Raise Refused if the limit on groups is reached, and the coordinator cannot delete an empty group."""
        if len(self._replica.groups) >= self._settings.max_groups and not self._replica.has_forgettable_group():
            text = f"the cluster has reached the limit of {self._settings.max_groups} groups"
            raise errors.Refused(text, "leave the groups that are no longer needed; `covey group ls` lists them")

    @staticmethod
    def frozen_error(consequence: str) -> errors.Frozen:
        """Return the error for an operation without quorum."""
        text = f"groups are frozen because this node has lost quorum; {consequence}"
        return errors.Frozen(text, "retry when `covey cluster status` reports quorum")

    def _existing_group(self, name: str) -> Group:
        group = self._replica.get(name)
        if not group.members:
            raise errors.NotFound(f"group {name} not found", "list the groups with `covey group ls`")
        return group

    def _show(self, name: str) -> GroupDetails:
        group = self._existing_group(name)
        return GroupDetails(
            name,
            group.view,
            group.sequence,
            members=format_members(group.members.values()),
            state=format_value(group.state),
            voted=list(group.voted),
            fast=self._streams.cursor(group),
            phase=self.phase(name),
        )

    def phase(self, name: str) -> str:
        """Return a group's display state: `idle`, `frozen` or the progress of its vote."""
        return "frozen" if self.frozen else self._voters.phase(name) or "idle"

    def _list(self) -> list[GroupSummary]:
        return [
            GroupSummary(name, group.view, len(group.members), group.sequence, self.phase(name))
            for name, group in sorted(self._replica.groups.items())
            if group.members
        ]


def validate_write(request: WriteRequest, settings: Settings) -> None:
    """Raise UsageError, Denied or TooLarge for an invalid request."""
    name = request.group
    check_name(name)
    # Only a component may join a system group. That protects the other writes too, once `outside` is refused.
    unprivileged = not request.component if isinstance(request, JoinGroup) else getattr(request, "outside", False)
    if name.startswith(SYSTEM_PREFIX) and unprivileged:
        raise errors.Denied(
            f"group {name} is reserved for covey's components", "choose a name without the prefix 'sys.'"
        )
    if isinstance(request, JoinGroup):
        invalid = [op for op in request.voted if op not in VOTABLE_OPERATIONS]
        if invalid:
            raise errors.UsageError(
                f"a group cannot vote on '{invalid[0]}'", f"valid operations: {', '.join(VOTABLE_OPERATIONS)}"
            )
    elif isinstance(request, Broadcast) and request.fast and request.outside:
        raise errors.UsageError("only a member can send fast messages", "join the group, or send a durable message")
    elif isinstance(request, ProposeVote):
        _check_vote_rules(request.rules, settings)
    body = _request_body(request)
    if len(body) > settings.max_body_bytes:
        text = f"the body for group {name} is {len(body)} bytes; the limit is {settings.max_body_bytes}"
        raise errors.TooLarge(text, "store the data in the registry and send its key")
    # A member whose Python could not decode the body would miss the group's later events too. Each level takes a byte.
    if len(body) > PORTABLE_DEPTH and measure(body).depth > PORTABLE_DEPTH:
        raise errors.UsageError(f"the body for group {name} is nested more than {PORTABLE_DEPTH} levels deep")


def check_name(name: str) -> None:
    """Raise UsageError for an invalid group name."""
    if not NAME.fullmatch(name):
        raise errors.UsageError(f"invalid group name {name[:80]!r}", "use 1 to 64 of the characters a-z 0-9 . _ -")


def _check_vote_rules(rules: VoteRules, settings: Settings) -> None:
    if not (1 <= rules.phases <= settings.max_phases and 0 < rules.deadline <= settings.max_round_duration):
        limits = (
            f"use 1 to {settings.max_phases} phases, each more than 0 s and at most {settings.max_round_duration:g} s"
        )
        raise errors.UsageError(f"invalid vote: {rules.phases} phases of {rules.deadline:g} s each", limits)


def _request_body(request: WriteRequest) -> bytes:
    if isinstance(request, JoinGroup):
        return request.state
    if isinstance(request, SetState):
        return request.value
    if isinstance(request, Expel):
        return request.reason
    return b"" if isinstance(request, LeaveGroup) else request.body


def build_proposal(request: WriteRequest, group: Group) -> Proposal:
    """Return the unnumbered proposal for a request. Raises NotFound or Ambiguous for a bad expulsion target."""
    client, body = request.client, _request_body(request)
    if isinstance(request, JoinGroup):
        return Proposal(UNNUMBERED, "join", client, body, voted=request.voted)
    if isinstance(request, LeaveGroup):
        return Proposal(UNNUMBERED, "leave", client)
    if isinstance(request, Broadcast):
        return Proposal(UNNUMBERED, "message", client, body, outside=request.outside)
    if isinstance(request, SetState):
        return Proposal(UNNUMBERED, "state", client, body, outside=request.outside)
    if isinstance(request, ProposeVote):
        return Proposal(UNNUMBERED, "propose", client, body, request.rules, outside=request.outside)
    return Proposal(
        UNNUMBERED, "expel", client, body, target=_find_member(group, request.target), outside=request.outside
    )


def _find_member(group: Group, text: str) -> Member:
    """Return the member that `CLIENT` or `CLIENT@NODE` names."""
    client, at, node = text.rpartition("@")
    if not (at and node.isdigit()):
        client, node = text, ""
    matches = [
        member for member in group.members.values() if member.client == client and node in ("", str(member.node))
    ]
    if not matches:
        raise errors.NotFound(f"the group {group.name} has no member {text}", "`covey group show` lists the members")
    if len(matches) > 1:
        choices = ", ".join(f"{member.client}@{member.node}" for member in matches)
        raise errors.Ambiguous(f"several members of group {group.name} are named {text}", f"use one of: {choices}")
    return matches[0]
