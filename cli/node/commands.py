"""`covey node`: set up, start and manage nodes."""

import shlex
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from covey.bus.text.display_units import format_duration
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.file_arguments import NamedPath
from covey.cli.core.hazards import if_safe_option
from covey.cli.core.imports import permanent_imports
from covey.cli.core.node_names import NODE
from covey.cli.core.options import DURATION, settings
from covey.cli.core.output import Block, Fields, Table, fields_of, format_cell, print_note
from covey.cli.core.session import Session, print_local_result, run_query
from covey.cli.core.waiting import confirm, confirm_subject, ignored_wait_option, wait_option, yes_option
from covey.components.operations.hazards import IfSafe, Loss, guarding, let_force_accept
from covey.components.operations.node_numbers import node_number
from covey.components.operations.waiting import poll_until
from covey.errors import CoveyError, IdentityClone, from_wire

from . import removal

if TYPE_CHECKING:
    from covey.bus.rpc.typed.results import Result
    from covey.components.interfaces.nodes import (
        BootStep,
        CancelledTokens,
        DefinedNode,
        ForgottenCluster,
        MoveProgress,
        MoveSummary,
        NodeDefinition,
        NodeDetails,
        PreparedNode,
        TokenList,
    )

    from .versions import ListedNode


command = CommandGroup(
    "node",
    help="Set up, start and manage nodes.\n\n"
    "Defining a node adds its number, name and id to a cluster's registry. A defined node is online while it "
    "is an active member. NODE is a node number or name.\n\n"
    "With a `cluster:` section in the node file, `start` on every host is enough. Otherwise, on the first "
    "host, run `init`, `start` and `covey cluster define`. To add a host, run `init`, `start` and "
    "`prepare` on it, then `define` on an existing member.",
)

for subcommand in (removal.undefine, removal.readmit, removal.replace):
    command.add_command(subcommand)


@command.subcommand(
    "init", examples=["covey node init /etc/covey", "covey node init n2.yaml --open --adapter 127.1.0.2/16"]
)
@click.argument("target", metavar="[DIR|FILE]", type=NamedPath(path_type=Path), default=".")
@click.option("--name", help="Node name (default: the host name).")
@click.option(
    "--adapter",
    "adapters",
    multiple=True,
    metavar="ADAPTER",
    help="ADDRESS/PREFIX, subnet, interface or host name to listen on, or auto. Repeatable.",
)
@click.option("--port", type=click.IntRange(1, 65534), default=7400, show_default=True, help="Cluster port.")
@click.option("--open", "open_", is_flag=True, help="Disable encryption, for testing on loopback addresses only.")
def init(target: Path, name: str | None, adapters: tuple[str, ...], port: int, open_: bool) -> int:
    """Generate a commented configuration file and a private key for a node.

    Writes DIR/node.yaml, or FILE if it ends in .yaml or .yml, and the key next to it with mode 0600. Addresses default
    to this host's. --state sets the state directory (default: `state` next to the file).

    Existing files are never overwritten; the command fails if they conflict with the options. A missing key is
    regenerated if the node is not in a cluster.
    """
    from .config_template import write

    result = write(target, name=name, adapters=adapters, port=port, state=settings().state, curve=not open_)
    file = result["file"]
    quoted_file = shlex.quote(str(file))
    if not result["written"]:
        print_note(f"{file} already exists; nothing was written")
    print_note(f"next: review {file}, then run `covey config check {quoted_file}` and `covey node start {quoted_file}`")
    return print_local_result(result, _render_mapping)


@command.subcommand(
    "prepare", examples=["covey --state ./n2 node prepare", "covey node prepare --ttl 10m", "covey node prepare --ls"]
)
@click.option("--ttl", type=DURATION, default="1h", show_default=True, help="Token lifetime, from 1m to 7d.")
@click.option("--ls", "list_", is_flag=True, help="List tokens and counts of rejected join attempts.")
@click.option("--cancel", is_flag=True, help="Revoke all unused tokens.")
def prepare(ttl: float, list_: bool, cancel: bool) -> int:
    """Create a single-use join token for this node.

    Run this on the new node, then pass the token to `covey node define` on a cluster member. The token contains a
    secret and this node's public key, which the two sides use to authenticate each other.
    """
    if cancel:
        return run_query(lambda session: session.dcm().node_tokens_cancel(), _render_cancelled)
    if list_:
        return run_query(lambda session: session.dcm().node_tokens(), _render_tokens)

    def render(data: PreparedNode) -> list[Block]:
        address = data.addresses[0] if data.addresses else "ADDRESS"
        print_note(
            f"valid once, for {format_duration(ttl)}; on a cluster member, run: covey node define {address} --token …"
        )
        return [data.token]

    return run_query(lambda session: session.dcm().node_prepare(ttl=ttl), render)


def _render_cancelled(data: CancelledTokens) -> list[Block]:
    return [f"{len(data.cancelled)} revoked"]


def _render_tokens(data: TokenList) -> list[Block]:
    rows = [(token.id, token.state, token.expires) for token in data.tokens]
    refused = [f"{count} {reason}" for reason, count in data.refused.items()]
    return [Table(("token", "state", "expires"), rows, "no tokens"), "refused: " + (", ".join(refused) or "none")]


@command.subcommand("start", examples=["covey node start n1.yaml"])
@click.argument("file", type=NamedPath(dir_okay=False))
def start(file: str) -> int:
    """Run a node's daemon in the foreground from a configuration file.

    If FILE is invalid, reports all errors and exits with code 10. A defined node joins its cluster automatically unless
    an operator took it offline. SIGTERM or Ctrl-C shuts it down gracefully. To run it as a service, see `covey node
    install`. As process 1 of a container, it needs no separate init.

    The state directory is `node.state_dir` in FILE, or its default. COVEY_STATE does not change it, and a --state that
    names another directory is refused.
    """
    from covey.components.daemon.process.init import fork_from_init

    fork_from_init()
    with permanent_imports():
        from covey.components.daemon.process import supervisor

        from .start import run_daemon

        supervisor.import_components()
    return run_daemon(file)


@command.subcommand(
    "install", examples=["covey node install /etc/covey/node.yaml", "covey node install n1.yaml --unit n1.unit"]
)
@click.argument("file", type=NamedPath(dir_okay=False, path_type=Path))
@click.option(
    "--unit",
    type=NamedPath(dir_okay=False, path_type=Path),
    help="Unit path (default: /etc/systemd/system/covey-NAME.service).",
)
def install(file: Path, unit: Path | None) -> int:
    """Write a systemd unit that starts the node at boot and restarts it on failure.

    Validates FILE as `config check` does. Updates a unit that any earlier release wrote, and never overwrites another.
    Start the service with `systemctl enable --now`. The unit uses systemd's readiness notification and watchdog.
    Daemons that actions have started keep running when it stops.
    """
    from covey.cli.config.commands import load_or_fail
    from covey.cli.config.daemon_view import as_daemon

    from .systemd_unit import write

    with as_daemon(str(file), unit):
        node = load_or_fail(str(file)).node
    settings().refuse_other_state(file, node.state_dir)
    result = write(file, node.name, node.state_dir, unit)
    if unit is None:
        print_note(f"next: systemctl daemon-reload && systemctl enable --now {Path(result['unit']).name}")
    elif result["written"]:
        print_note("next: systemctl daemon-reload")
    return print_local_result(result, _render_mapping)


@command.subcommand("restart", examples=["covey node restart", "covey node restart covey-n1.service --force"])
@click.argument("unit", default="covey.service")
@click.option("--force", is_flag=True, help="Like --allow-outage, unless --if-safe is given.")
@if_safe_option
def restart(unit: str, force: bool, if_safe: IfSafe) -> int:
    """Restart this host's daemon without interrupting its failover services.

    UNIT is the systemd unit that runs the node, by default covey.service. Its node file gives the state directory.
    Run this as root.

    The node's running services are paused, and it resumes them when it is back, even if this command is interrupted.
    What an operator has paused, stopped or taken offline stays so. Registry servers restart one at a time. The command
    returns when the node has rejoined and its services are managed again.

    The restart is postponed, with exit code 5, if the node file is invalid, a service is starting or stopping, or the
    registry has no quorum or would lose it. --allow-outage overrides only the last: all failover services are then
    paused, and programs may lose their locks.
    """
    import asyncio
    from contextlib import AsyncExitStack

    from covey.cli.core.session import CONNECT_TIMEOUT_SECONDS
    from covey.components.client.connection import connect
    from covey.components.operations.restart import RESTART_TIMEOUT_SECONDS, Restart, postpone

    from .running_unit import check_unit, restart_unit

    timeout = settings().timeout_or(RESTART_TIMEOUT_SECONDS)
    accepts_outage = let_force_accept(if_safe, force) is False

    async def run() -> dict[str, Any]:
        async with AsyncExitStack() as stack:
            try:
                state_directory = check_unit(unit)
                async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
                    bus = await stack.enter_async_context(connect(state_directory))
            except TimeoutError:
                raise postpone(CoveyError("the daemon does not respond", f"see `journalctl -u {unit}`")) from None
            except CoveyError as error:
                raise postpone(error) from None
            procedure = Restart(Session(bus, settings(), timeout), force=accepts_outage)
            restarted = await procedure.run(lambda: restart_unit(unit))
            return {"unit": unit} | fields_of(restarted)

    def render(data: dict[str, Any]) -> list[Block]:
        services = f"; paused meanwhile: {', '.join(data['services'])}" if data["services"] else ""
        return [f"{unit} was restarted, and the node is {data['node_state']}{services}"]

    return print_local_result(asyncio.run(run()), render)


@command.subcommand("ls", examples=["covey node ls", "covey node ls -o json"])
def ls() -> int:
    """List the cluster's nodes with their states, addresses, versions of covey and labels.

    \b
    online           a fully configured member
    pending online   a member that is still being configured
    pending offline  a member that is leaving
    offline          defined, but not currently a member
    down             not a member, and not on purpose
    unknown          this node has no quorum, so it cannot tell
    in cluster NAME  defined here, but currently in another cluster

    In JSON, `down` and `unknown` are in `health`, NAME is in `other_cluster`, and `state` is that of the last agreed
    view.
    """
    from .versions import add_versions

    async def request(session: Session) -> list[ListedNode]:
        status = await session.dcm().cluster_status()
        local_number = session.bus.node.number
        if not local_number:
            await session.raise_identity_failure()
        if any(node.number == local_number and node.state == "offline" for node in status.nodes):
            session.warnings.append("this node is offline: the state of other nodes is unknown")
        elif status.nodes and not status.quorate:
            session.warnings.append("this node has no quorum: the state of other nodes may be stale")
        return await add_versions(session, status.nodes)

    def render(nodes: list[ListedNode]) -> list[Block]:
        columns = ["number", "name", "state", "addresses", "id", "version"]
        rows: list[list[object]] = [
            [node.number, node.name, node.describe_state(), node.addresses, node.id, node.version] for node in nodes
        ]
        if any(node.labels for node in nodes):
            columns.append("labels")
            rows = [[*row, node.labels or None] for row, node in zip(rows, nodes, strict=True)]
        hint = "see `covey node show`"
        return [Table(columns, rows, "this node is not in a cluster", fit=[columns.index("id")], more=hint)]

    return run_query(request, render)


def _render_mapping(data: dict[str, Any]) -> list[Block]:
    return [Fields(list(data.items()))]


def _render_fields(result: Result) -> list[Block]:
    return _render_mapping(fields_of(result))


@command.subcommand("show", examples=["covey node show n2", "covey node show -o json"])
@click.argument("node", type=NODE, required=False)
def show(node: str | None) -> int:
    """Show a node's number, name, id, boot id, state, addresses and labels.

    NODE defaults to the local node. `health` appears if a node is down or its state is unknown, and `other_cluster` if
    it is in another cluster; see `covey node ls`.
    """

    async def request(session: Session) -> NodeDetails:
        return await session.dcm().node_show(number=await node_number(session, node))

    return run_query(request, _render_fields)


@command.subcommand(
    "define", examples=["covey node define 10.0.0.2:7400 --token covey1abc", "covey node define 10.0.0.2 --token -"]
)
@click.argument("address", metavar="HOST:PORT")
@click.option("--name", help="Node name (default: from its configuration file).")
@click.option("--number", type=click.IntRange(min=1), help="Node number (default: the lowest unused).")
@click.option("--id", "node_id", help="Fail unless the node has this id.")
@click.option("--token", help="Join token from `covey node prepare` on the new node; - for stdin.")
@click.option("--if-absent", is_flag=True, help="Succeed without changes if a node is defined at HOST:PORT.")
@yes_option
@wait_option
def define(
    address: str,
    name: str | None,
    number: int | None,
    node_id: str | None,
    token: str | None,
    wait: bool,
    if_absent: bool,
    yes: bool,
) -> int:
    """Add the running node at HOST:PORT to this cluster.

    A join token is required unless the security mode is `open`. The operation completes on both sides or on neither. It
    fails if the number, name or address is in use. It replaces an offline node that has the same id; on a terminal it
    asks first, because that node may be the original of a cloned host.

    The node then joins automatically, and the command waits for that. A node that is in another cluster stays there
    until `covey node move`, and is not waited for.

    With --if-absent, a node that is already defined at this address needs no token, but must match --name, --number and
    --id. The token of a reinstalled host defines it again.
    """
    interactive = sys.stdin.isatty() or (token == "-" and sys.stderr.isatty())
    if token == "-":
        token = sys.stdin.buffer.readline().decode(errors="replace")

    async def request(session: Session, replace: bool = True) -> DefinedNode:
        import msgspec
        from covey.components.operations.node_states import wait_for_state

        dcm = session.dcm()
        node = await dcm.node_define(
            address=address, name=name, number=number, id=node_id, token=token, if_absent=if_absent, replace=replace
        )
        session.warnings += [f"[{finding.code}] {finding.message}: {finding.hint}" for finding in node.findings or ()]
        (location,) = await dcm.cluster_places(numbers=[node.number])
        local = session.bus.node
        if location.cluster_id not in (None, local.cluster_id):
            namesake = location.cluster == local.cluster_name
            which, local_cluster = ("another", local.cluster_id) if namesake else ("the", local.cluster_name)
            message = f"{node.name} remains in {which} cluster {location.cluster}"
            session.warnings.append(f"{message}; to move it here, run `covey node move --to {local_cluster}` on it")
        elif wait:
            await wait_for_state(session, node, "online")
        return msgspec.structs.replace(node, findings=msgspec.UNSET)

    confirmed = None
    while interactive and not yes:  # The check is repeated after the answer, since another host may be there by then.
        try:
            return run_query(lambda session: request(session, replace=False), _render_defined, timeout=30)
        except IdentityClone as error:
            if "replaces" not in error.details:
                raise
            if error.details["replaces"] == confirmed:
                break
            confirmed = error.details["replaces"]
            print_note(f"{error.message}\n  hint: {error.hint}")
            confirm(f"Erase the definition of {confirmed} and define this host in its place?", yes)
    return run_query(request, _render_defined, timeout=30)


@command.subcommand(
    "modify", examples=["covey node modify n3 --name web3", "covey node modify 3 --address 10.0.0.13/24 --port 7400"]
)
@click.argument("node", type=NODE)
@click.option("--name", help="New node name.")
@click.option("--address", "addresses", multiple=True, metavar="ADDRESS/PREFIX", help="New address. Repeatable.")
@click.option("--port", type=click.IntRange(1, 65534), help="New cluster port.")
@click.option("--force", is_flag=True, help="Rename the node even if that stops its services or outdates settings.")
@if_safe_option
@ignored_wait_option
def modify(
    node: str, name: str | None, addresses: tuple[str, ...], port: int | None, force: bool, if_safe: IfSafe
) -> int:
    """Change a node's name, addresses or port in the cluster.

    A node listens where its own configuration file specifies, and records new addresses by itself when it joins. Use
    --address and --port if it cannot reach the cluster. --address replaces all of the node's addresses. Names and
    addresses must be unique. Online nodes are updated immediately, others when they next join.

    Failover and the cluster file know a node by its name. A rename is therefore refused while the node runs a service,
    has a replica, is in standby, or is in a `nodes` list.
    """

    async def request(session: Session) -> NodeDefinition:
        number = await node_number(session, node)
        modify_node = partial(
            session.dcm().node_modify, number=number, name=name, addresses=list(addresses) or None, port=port
        )
        if addresses or port:  # A wrong one cuts the node off.
            loss: Loss = "node"
        elif name and force:  # Without `force`, the daemon refuses a rename that would stop a service.
            loss = "services"
        else:
            return await modify_node(force=force)
        async with guarding(session, let_force_accept(if_safe, force), loss, [number]):
            return await modify_node(force=force)

    return run_query(request, _render_definition)


def _render_definition(node: NodeDefinition) -> list[Block]:
    return [Fields([(name, fields_of(node)[name]) for name in ("number", "name", "id", "addresses", "port")])]


def _render_defined(node: DefinedNode) -> list[Block]:
    fields = _render_definition(node)
    return [*fields, "no changes: the node is already defined"] if node.created is False else fields


@command.subcommand("move", examples=["covey node move --to night", "covey node move n3 --to night"])
@click.argument("node", type=NODE, required=False)
@click.option("--to", required=True, metavar="CLUSTER", help="Name or id of the target cluster.")
@click.option("--force", is_flag=True, help="Move even if the source loses quorum, or cannot be told of the stops.")
@click.option("--wait/--no-wait", default=True, help="Wait for the move to finish (default: wait).")
@if_safe_option
def move(node: str | None, to: str, force: bool, wait: bool, if_safe: IfSafe) -> int:
    """Move a node to another cluster in which it is defined, without restarting it.

    NODE defaults to the local node. It leaves gracefully and joins the target, and moves back if it is not online there
    within 30 s. If the daemon crashes during the move, it restarts in one of the two clusters.

    It first hands its failover services over. It stays where it is if one is paused on it, or if a stop fails. What
    remains on the host, such as declared files, is printed as a warning.

    For the local node, the command waits and prints the duration of each step. For a remote node, it returns once the
    move has started.
    """

    async def request(session: Session) -> MoveSummary:
        number = await node_number(session, node) if node is not None else None
        is_remote = number not in (None, session.bus.node.number)
        is_forced = force or if_safe is False
        async with guarding(session, let_force_accept(if_safe, force), "node", [number], waits=not is_remote):
            started = await session.dcm().node_move(to=to, force=is_forced, wait=False, number=number)
            session.warnings += started.left or ()
            if is_remote:
                print_note(f"move started; check the result with `covey node ls` on a node of {to}")
            return started if is_remote or not wait else await _wait_for_move(session, started)

    return run_query(request, _render_move, timeout=90)


async def _wait_for_move(session: Session, started: MoveSummary) -> MoveSummary:
    from covey.components.interfaces.nodes import MoveSummary

    def describe(move: MoveProgress) -> str:
        last_step = move.steps[-1].description if move.steps else "requested"
        return f"from {move.source} to {move.to}: {last_step}"

    async with session.extending_timeout_for_stops(None):
        moved: MoveProgress = await poll_until(
            session, session.dcm().node_moving, describe, lambda move: move.state == "idle", "the move to finish"
        )
    if moved.error:
        raise from_wire(moved.error.code, moved.error.message, moved.error.hint)
    return MoveSummary(moved.source, moved.to, moved.ms, moved.steps, started.left)


def _render_move(move: MoveSummary) -> list[Block]:
    steps = [(step.step, f"{step.ms:.0f}", step.description) for step in move.steps]
    return [
        Fields([("from", move.source), ("to", move.to), ("ms", f"{move.ms:.0f}")]),
        Table(("step", "ms", "action"), steps, "move in progress"),
    ]


@command.subcommand("forget", examples=["covey node forget lab --yes"])
@click.argument("name", metavar="CLUSTER")
@yes_option
def forget(name: str, yes: bool) -> int:
    """Erase this node's local data for a cluster that no longer exists.

    CLUSTER is a name or id. Use this only when no member is left to confirm the removal; otherwise an undefined node
    erases its data automatically. Fails if this node is online in the cluster, or if a reachable member still lists it.
    """

    async def read_ids(session: Session) -> list[str]:
        return [cluster.id for cluster in await session.dcm().cluster_ls() if name in (cluster.name, cluster.id)]

    confirm_subject(f"Erase this node's data for cluster {name}, including its registry replica?", yes, read_ids)

    def render(data: ForgottenCluster) -> list[Block]:
        basis = "which had undefined this node" if data.proved else "without confirmation from the cluster"
        return [f"erased the local data of {data.name} ({data.id}), {basis}"]

    return run_query(lambda session: session.dcm().node_forget(which=name), render, timeout=30)


@command.subcommand("online", examples=["covey node online n3 --wait"])
@click.argument("node", type=NODE, required=False)
@wait_option
def online(node: str | None, wait: bool) -> int:
    """Bring a node online.

    The node joins now and whenever its daemon starts. NODE defaults to the local node.
    """
    from covey.components.operations.node_states import TIMEOUT_SECONDS, bring_online

    request = partial(bring_online, node=node, wait=wait)
    return run_query(request, _render_fields, timeout=TIMEOUT_SECONDS)


@command.subcommand("offline", examples=["covey node offline n3"])
@click.argument("node", type=NODE, required=False)
@if_safe_option
@click.option("--wait/--no-wait", default=True, help="Wait until the node has left (default: wait).")
def offline(node: str | None, if_safe: IfSafe, wait: bool) -> int:
    """Take a node offline, leaving its daemon running.

    Components stop in reverse startup order. The node stays offline across restarts until `covey node online`. NODE
    defaults to the local node.

    It is refused if the quorum would be lost, a failover service could run nowhere, or commits would wait. If the
    quorum is lost already, only an explicit --if-safe refuses.
    """
    from covey.components.operations.node_states import TIMEOUT_SECONDS, take_offline

    request = partial(take_offline, node=node, if_safe=if_safe, wait=wait)
    return run_query(request, _render_fields, timeout=TIMEOUT_SECONDS)


@command.subcommand("verdict", examples=["covey node verdict", "covey --state ./n3 node verdict -o json"])
def verdict() -> int:
    """Show the result of this node's last identity check and the recommended action.

    The check compares three node ids: original (read from the host), local (stored on its disk) and global (in the
    registry). The scenarios are:

    \b
    1  all ids match; the node joins
    2  the node was undefined while it was unreachable
    3  the hardware that provides its id was replaced
    4  both 2 and 3
    -  undecided; see the reason
    """
    return run_query(lambda session: session.dcm().node_verdict(), _render_fields)


@command.subcommand("boot-log", examples=["covey node boot-log", "covey node boot-log n2 -o json"])
@click.argument("node", type=NODE, required=False)
def boot_log(node: str | None) -> int:
    """Show the timeline of a node's last startup.

    Lists steps 0 to 24 with their component, timing and what they are waiting for. Steps marked `remote` ran on another
    node and are timed when this node learned of them. NODE defaults to the local node.
    """

    async def request(session: Session) -> list[BootStep]:
        number = await node_number(session, node) if node is not None else None
        return await session.dcm().node_boot_log(number=number)

    return run_query(request, render_boot_log)


def render_boot_log(data: list[BootStep]) -> list[Block]:
    """Render a boot log with the duration of each step."""
    rows = []
    before = 0.0
    waited = any(entry.waiting_for for entry in data)
    for entry in data:
        ms = entry.ms
        elapsed = delta = None
        if ms is not None:
            elapsed, delta, before = f"{ms:.0f}", f"+{ms - before:.0f}", ms
        row = [entry.step, elapsed, delta, entry.component, entry.how, format_cell(entry.event)]
        rows.append([*row, entry.waiting_for] if waited else row)
    columns = ["step", "ms", "took", "component", "how", "event", "waiting for"]
    return [Table(columns if waited else columns[:-1], rows, "no startup recorded")]
