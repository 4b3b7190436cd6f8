"""`covey node undefine`, `readmit` and `replace`: remove a node, or give its place to another host."""

import sys
from typing import TYPE_CHECKING

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.hazards import if_safe_option
from covey.cli.core.node_names import NODE, identify_node
from covey.cli.core.output import Block, Fields, fields_of
from covey.cli.core.session import Session, run_query
from covey.cli.core.waiting import confirm_subject, ignored_wait_option, wait_option, yes_option
from covey.components.operations.hazards import IfSafe
from covey.components.operations.node_numbers import node_number
from covey.components.operations.waiting import poll_until

if TYPE_CHECKING:
    from covey.components.interfaces.nodes import ReplacedNode, UndefinedNode

REPLACE_TIMEOUT_SECONDS = 120.0


@standalone_command("undefine", examples=["covey node undefine n3 --yes"])
@click.argument("node", type=NODE)
@if_safe_option
@yes_option
@ignored_wait_option
def undefine(node: str, if_safe: IfSafe, yes: bool) -> int:
    """Remove a node from the cluster and erase its local data for this cluster.

    An online node is first taken offline gracefully. An unreachable node erases its data when it reconnects. For a
    registry server, run `covey registry undefine-server` first; the last one cannot be removed.

    Settings that name the node stay valid, and a warning lists them. The command is refused if a service may stay
    active on the node, as a paused one does.
    """
    from covey.components.operations.node_states import TIMEOUT_SECONDS, undefine_node

    prompt = f"Remove node {node} from the cluster and erase its local data?"
    confirm_subject(prompt, yes, lambda session: identify_node(session, node))

    def render(data: UndefinedNode) -> list[Block]:
        erased = "its local data was erased" if data.erased else "it will erase its local data when it reconnects"
        return [f"{data.name} (node {data.number}) is undefined; {erased}"]

    return run_query(lambda session: undefine_node(session, node, if_safe=if_safe), render, timeout=TIMEOUT_SECONDS)


@standalone_command("readmit", examples=["covey node readmit n3"])
@click.argument("name")
def readmit(name: str) -> int:
    """Allow an undefined node to enrol again with the cluster's secret.

    Run this on any member. `covey node undefine` excludes a node's name, id and key from enrolment; this lifts that. A
    running node with a `cluster:` section then enrols within seconds.
    """
    return run_query(
        lambda session: session.dcm().node_readmit(name=name), lambda data: [Fields(list(fields_of(data).items()))]
    )


@standalone_command(
    "replace", examples=["covey node replace web1 --yes", "covey node replace n2 10.0.0.2 --token - --yes"]
)
@click.argument("node", type=NODE)
@click.argument("address", metavar="[HOST:PORT]", required=False)
@click.option("--token", help="Join token of a host that does not enrol; - for stdin.")
@yes_option
@wait_option
def replace(node: str, address: str | None, token: str | None, yes: bool, wait: bool) -> int:
    """Give a dead node's name, and so its settings, to the host that is waiting for it.

    A new host waits if it has the address or the id of a node, or the name of an offline one that settings name. It
    gets that node's name and number, and the old host is kept out if it returns. HOST:PORT chooses among several
    waiting hosts. A host without a `cluster:` section needs it, and a token from `covey node prepare`.

    The old host may only be cut off. So the command is refused, with exit code 5, until its failover services have
    stopped, have been taken over, or were released with `covey failover fence` or `covey failover clear --force`.

    The output names the fence devices that now apply to the new host. Correct those that still address the old one.
    """
    if token is not None and address is None:
        raise click.UsageError("--token needs the address of its host")
    prompt = f"Erase the definition of {node}, and give its name to the new host?"
    confirm_subject(prompt, yes, lambda session: identify_node(session, node))
    if token == "-":
        token = sys.stdin.buffer.readline().decode(errors="replace")

    async def request(session: Session) -> ReplacedNode:
        number = await node_number(session, node)
        replaced = await session.dcm().node_replace(number=number, address=address, token=token)
        session.warnings += _warn_of_replacement(replaced)
        if wait:
            await poll_until(
                session,
                lambda: session.dcm().node_show(number=number),
                lambda shown: f"{shown.name} is {shown.state}",
                lambda shown: shown.state == "online",
                f"{replaced.node.name} to be online",
            )
        return replaced

    return run_query(request, _render_replaced, timeout=REPLACE_TIMEOUT_SECONDS)


def _warn_of_replacement(replaced: ReplacedNode) -> list[str]:
    name, warnings = replaced.node.name, []
    if replaced.fence_devices:
        warnings.append(
            f"{name} is now fenced with {', '.join(replaced.fence_devices)}, which may still address the old host; "
            f"correct the section `fencing`, and try it with `covey failover fence {name} --test`"
        )
    if replaced.was_server:
        warnings.append(
            f"{name} was a registry server; unless the new host's `cluster.servers` lists it, run "
            f"`covey registry define-server {name}`"
        )
    return warnings


def _render_replaced(data: ReplacedNode) -> list[Block]:
    node = data.node
    pairs = [("number", node.number), ("name", node.name), ("id", node.id), ("addresses", node.addresses)]
    return [Fields([*pairs, ("settings", data.settings), ("fence devices", data.fence_devices)])]
