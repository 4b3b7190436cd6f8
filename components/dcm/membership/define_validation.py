"""Step d7 of a define: validates the new node against the registry's contents. Pure: no I/O.

`node/crash_points.py` defines the step labels, which are logged steps and crash-injection points.
"""

from collections.abc import Iterable

import msgspec
from covey.components.dcm.definitions import NodeDefinition, ServerList, check_name
from covey.components.dcm.join_token import Token
from covey.components.dcm.messages import Prepared
from covey.components.dcm.node_transactions import NodeEntry
from covey.components.interfaces.health import Finding
from covey.errors import AlreadyDefined, IdentityClone, IdentityConflict, Refused, TokenRefused

from .preflight import raise_on_errors


class DefineRequest(msgspec.Struct, frozen=True):
    """A define request: the endpoint, the desired number and name, the expected id, and the join token.

    An `enrolling` node may erase only the definition with the id `replaces`, and must not be excluded. Without
    `may_replace`, nothing is erased. With `is_replacement`, an administrator has said that `replaces` is another host.
    """

    address: str
    number: int | None = None
    name: str | None = None
    id: str | None = None
    token: Token | None = None
    enrolling: bool = False
    replaces: str = ""
    may_replace: bool = True
    is_replacement: bool = False


class RegistryState(msgspec.Struct, frozen=True):
    """The registry's contents and the preflight findings (d6).

    `token_used`: the token was already used in this cluster. `begun`: the define can still be committed.
    `is_name_reserved`: the new node has the name of a dead one, which settings use.
    """

    nodes: tuple[NodeEntry, ...]
    online: frozenset[int]
    servers: ServerList
    token_used: bool = False
    begun: bool = True
    findings: tuple[Finding, ...] = ()
    is_name_reserved: bool = False


class Decision(msgspec.Struct, frozen=True):
    """The definition to write, and the same host's older definitions to erase.

    `written` means that an earlier attempt of this request has written it already.
    """

    node: NodeDefinition
    erase: tuple[NodeEntry, ...] = ()
    written: bool = False
    findings: tuple[Finding, ...] = ()


def validate_define(request: DefineRequest, prepared: Prepared, state: RegistryState, definition_id: str) -> Decision:
    """Return what to write for the new node, or raise the reason for rejecting it."""
    if request.id is not None and request.id != prepared.id:
        raise IdentityConflict(
            f"the node at {request.address} has the id {prepared.id!r}, not {request.id!r}",
            "check the address and the id",
        )
    same_host = [
        entry
        for entry in state.nodes
        if entry.definition.id == prepared.id or entry.definition.definition_id == request.replaces
    ]
    for entry in same_host:
        old = entry.definition
        # This define's own write was applied, although its response was lost.
        if old.definition_id == definition_id:
            return Decision(old, written=True, findings=state.findings)
        # The host still has this definition on its disk, so it was not reinstalled.
        if prepared.local == old or (prepared.local and prepared.local.definition_id == old.definition_id):
            raise AlreadyDefined(f"the node at {request.address} is already defined as {old.name} ({old.number})")
        if old.number in state.online:
            raise IdentityClone(
                f"the id {prepared.id!r} of the node at {request.address} belongs to {old.name} ({old.number}), which "
                f"is online at {', '.join(old.endpoints())}",
                "give one of the hosts its own identity: `node: {identity: generated}`",
            )
        # An enrolment erases only what `enrolment/policy.py` chose, and a replacement only the node that it names.
        if (request.enrolling or request.is_replacement) and old.definition_id != request.replaces:
            raise IdentityClone(f"the id {prepared.id!r} belongs to {old.name} ({old.number})")
        if old.number in state.servers.all:
            raise Refused(
                f"the id {prepared.id!r} belongs to {old.name} ({old.number}), a registry server",
                f"take it off the server list with `covey registry undefine-server {old.name}` first",
                server=old.number,
            )
    others = [entry.definition for entry in state.nodes if entry not in same_host]
    _check_trust(request, prepared, state, others)
    if state.is_name_reserved and request.name is None and not same_host:
        raise AlreadyDefined(
            f"the node at {request.address} has the name of {prepared.name}, which is offline and which settings name",
            f"if it replaces that node, run `covey node replace {prepared.name} {request.address}` with the same "
            "token; otherwise give it another name with --name",
        )
    number = _choose_number(request, others)
    predecessor = same_host[0].definition if same_host else None
    node = NodeDefinition(
        number=number,
        name=_choose_name(request, prepared, predecessor, number, {other.name for other in others}),
        id=prepared.id,
        definition_id=definition_id,
        addresses=prepared.addresses,
        port=prepared.port,
        key=prepared.key,
    )
    address_owners = {host: other for other in others for host in other.hosts()}
    for host in node.hosts():
        if host in address_owners:
            raise AlreadyDefined(
                f"the address {host} belongs to {address_owners[host].name} ({address_owners[host].number})"
            )
    raise_on_errors(request.address, state.findings)
    # This comes last, so that the user is asked to confirm only a define that would succeed.
    if same_host and not request.may_replace:
        old = same_host[0].definition
        raise IdentityClone(
            f"the node at {request.address} has the same id as {old.name} ({old.number}), which is offline at "
            f"{', '.join(old.endpoints()) or 'no address'}",
            "if they are different hosts, give one its own identity: `node: {identity: generated}`",
            replaces=f"{old.name} ({old.number})",
        )
    warnings = [
        Finding(
            "doctor.redefined",
            "warning",
            None,
            f"the older definition of this host, {entry.definition.name} ({entry.definition.number}), was erased",
            "it was offline; if it is a different host with the same id, give that host its own identity",
        )
        for entry in same_host
    ]
    return Decision(node, tuple(same_host), findings=(*state.findings, *warnings))


def find_existing_definition(request: DefineRequest, nodes: Iterable[NodeDefinition]) -> NodeDefinition | None:
    """Return the node that is defined at the requested address, unless the token shows that its host was reinstalled.

    Raises AlreadyDefined if its name, number or id differs from the request.
    """
    node = next((node for node in nodes if request.address in node.endpoints()), None)
    if node is None or (request.token is not None and request.token.key != node.key):
        return None
    for field in ("name", "number", "id"):
        if getattr(request, field) not in (None, getattr(node, field)):
            raise AlreadyDefined(
                f"the node at {request.address} is already defined as {node.name} ({node.number}), "
                f"with another {field}",
                f"correct the {field}, or use `covey node modify` or `covey node undefine`",
            )
    return node


def _check_trust(
    request: DefineRequest, prepared: Prepared, state: RegistryState, others: list[NodeDefinition]
) -> None:
    """Raise unless the define is still open, its token is fresh and is this node's, and the key is unique."""
    if not state.begun:
        raise Refused("the new node abandoned the define before it was committed", "try again")
    token = request.token
    if token is not None and token.key != prepared.key:
        raise TokenRefused(f"the key of the node at {request.address} does not match the join token")
    if state.token_used:
        raise TokenRefused(
            "the join token was already used in this cluster", "create a new one with `covey node prepare`"
        )
    for other in others:
        if prepared.key and other.key == prepared.key:
            raise IdentityClone(
                f"the key of the node at {request.address} belongs to {other.name} ({other.number}): the new host "
                "is a copy of that node, or has lost its state directory",
                f"if it takes the place of {other.name}, use `covey node replace {other.name} {request.address} "
                "--token TOKEN`; otherwise remove the copied key and run `covey node init`",
            )


def _choose_number(request: DefineRequest, others: list[NodeDefinition]) -> int:
    taken = {other.number: other.name for other in others}
    if request.number is None:
        # Among one more number than there are nodes, at least one is free.
        return next(number for number in range(1, len(taken) + 2) if number not in taken)
    if not 1 <= request.number <= 1_000_000:
        raise Refused(f"invalid node number {request.number}", "use a number from 1 to 1000000")
    if request.number in taken:
        raise AlreadyDefined(f"the number {request.number} belongs to {taken[request.number]}")
    return request.number


def _choose_name(
    request: DefineRequest, prepared: Prepared, predecessor: NodeDefinition | None, number: int, taken: set[str]
) -> str:
    """Return the node's name. A requested one must be free; the host's own gets the number as a suffix if taken."""
    if request.name is not None:
        if check_name(request.name) in taken:
            raise AlreadyDefined(f"a node named {request.name} already exists")
        return request.name
    if predecessor is not None and prepared.is_default_name:
        return predecessor.name
    name = prepared.name or f"n{number}"
    return name if name not in taken else f"{name}-{number}"
