"""Decides whether a member may define an applicant that has proved the secret. Pure: no I/O.

No administrator takes part in an enrolment, so it is stricter than a define with a token: it erases an existing
definition only if the applicant is evidently the same host with an empty disk.
"""

from collections.abc import Collection, Sequence

import msgspec
from covey.components.dcm.definitions import NodeDefinition
from covey.config.host_port import host_of
from covey.errors import AlreadyDefined, Busy, Excluded, IdentityClone

from .messages import Application


class MemberFacts(msgspec.Struct, frozen=True):
    """What the member knows.

    `excluded` is the name under which the applicant was undefined, if it was. `listed` says whether an entry of the
    member's `cluster.servers` leads to the applicant, and `servers` is the number of entries. No entry leads to
    the nodes in `unlisted`. `registry_servers` are the actual servers, and `silent` are nodes that do not respond.
    `lists_itself` is the applicant's word that its own file lists it, which is only ever a reason to refuse it.

    The next three are nodes. `renamed` once had the applicant's name. `reserved` has it now, is dead, and is named by
    settings. An administrator has `granted` the applicant the place of that one.
    """

    nodes: Sequence[NodeDefinition]
    online: Collection[int]
    excluded: str = ""
    listed: bool = False
    servers: int = 1
    registry_servers: Collection[int] = ()
    unlisted: Collection[int] = ()
    silent: Collection[int] = ()
    lists_itself: bool = False
    renamed: int | None = None
    reserved: NodeDefinition | None = None
    granted: NodeDefinition | None = None


def definition_to_replace(application: Application, facts: MemberFacts) -> NodeDefinition | None:
    """Return the definition that the applicant's define will erase. Raises the reason for a refusal.

    A refusal that `covey node replace` can end has the detail `predecessor`, which is a definition id.
    """
    if facts.excluded:
        raise Excluded(
            f"it was undefined or replaced as {facts.excluded}",
            f"run `covey node readmit {facts.excluded}` on a member; if another host has that name now, first give "
            "this one its own",
        )
    if len(facts.nodes) == 1 and facts.servers > 1 and not facts.listed:
        # If the only server were wiped now, the others would bootstrap again and leave this node in a lost cluster.
        raise Busy("a second listed server must enrol first")
    old = facts.granted or next((node for node in facts.nodes if _is_same_host(application, node, facts)), None)
    for node in facts.nodes:
        if node is not old:
            _refuse_conflict(application, node)
    if old is None and (predecessor := _find_predecessor(application, facts)):
        raise AlreadyDefined(
            f"it seems to replace the server {_describe_node(predecessor)}, but has another id and address",
            f"{_replace_hint(predecessor)}; otherwise {predecessor.name} must run and stay listed",
            predecessor=predecessor.definition_id,
        )
    if old is None and facts.reserved is not None:
        raise AlreadyDefined(
            f"it has the name of {_describe_node(facts.reserved)}, which is offline and which settings name",
            f"{_replace_hint(facts.reserved)}; otherwise give this host another `node.name`",
            predecessor=facts.reserved.definition_id,
        )
    if old is not None and old.number in facts.online:
        raise IdentityClone(
            f"{_describe_node(old)} is online with this node's name or id",
            "if this host has just been reinstalled, it is admitted once the old node has left the view; otherwise it "
            "is a clone and needs its own name and identity",
        )
    return old


def _is_same_host(application: Application, node: NodeDefinition, facts: MemberFacts) -> bool:
    """Return whether two of address, name and id match. Only a listed server may have changed its address."""
    # A define appends the node's number to a name that is taken.
    same_name = node.name in (application.name, f"{application.name}-{node.number}")
    if application.endpoint in node.endpoints():
        return same_name or node.number == facts.renamed or node.id == application.id
    return facts.listed and same_name and node.id == application.id


def _find_predecessor(application: Application, facts: MemberFacts) -> NodeDefinition | None:
    """Return the node whose place as a server a new host appears to take, by its name or by its entry in the list.

    If the host were admitted, it would become an additional voter while the lost server still counts.
    """
    full = len(facts.registry_servers) >= facts.servers
    for node in sorted(facts.nodes, key=lambda node: node.name != application.name):
        server, silent = node.number in facts.registry_servers, node.number in facts.silent
        # The list names the applicant and no longer this server, as if its entry had been reassigned.
        displaced = server and facts.listed and node.number in facts.unlisted
        if node.name == application.name:
            if displaced or (silent and (server or facts.listed or facts.lists_itself)):
                return node
        # Under another name, the applicant may just be an addition, unless the list has no place left.
        elif displaced and silent and full:
            return node
    return None


def _replace_hint(node: NodeDefinition) -> str:
    return f"if it replaces {node.name}, run `covey node replace {node.name}` on a member"


def _refuse_conflict(application: Application, node: NodeDefinition) -> None:
    """Raise if the applicant has the key, the id or an address of a node that it does not replace."""
    replace_hint = _replace_hint(node)
    same_key = bool(node.key) and node.key == application.key
    if same_key or node.id == application.id:
        raise IdentityClone(
            f"it has the {'key' if same_key else 'id'} of {_describe_node(node)}, so one of them is a clone",
            f"give it its own {'key' if same_key else 'id (`node: {identity: generated}`)'}; {replace_hint}",
            predecessor=node.definition_id,
        )
    host = host_of(application.endpoint)
    if host in node.hosts():
        message = f"the address {host} belongs to {_describe_node(node)}"
        raise AlreadyDefined(message, replace_hint, predecessor=node.definition_id)


def _describe_node(node: NodeDefinition) -> str:
    return f"{node.name} ({node.number}) at {', '.join(node.endpoints()) or 'no address'}"
