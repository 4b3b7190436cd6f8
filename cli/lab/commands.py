"""The `covey lab` commands."""

import shlex
import signal
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import click
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.file_arguments import NamedPath
from covey.cli.core.options import settings
from covey.cli.core.output import Block, Fields, Stream, print_note
from covey.cli.core.session import print_local_result
from covey.errors import Busy, Refused, Timeout, UsageError

command = CommandGroup(
    "lab",
    help="Run a test cluster on this host and inject faults into it.\n\n"
    "Each node has its own processes, files and loopback addresses on two networks. Node 1 has the state "
    "directory DIR/n1, the configuration DIR/n1.yaml and the log DIR/n1.log; connect to it with `covey "
    "--state DIR/n1 …`. The arguments N, A and B are node numbers, or the names of those directories. Lab commands "
    "affect only processes that the lab started.",
)

IDENTITY_CHECK_TIMEOUT_SECONDS = 20.0
"""Default timeout for a node's identity check."""

_STOP_SIGNALS = (signal.SIGTERM, signal.SIGHUP)


_dir_option = click.option(
    "--dir", "directory", type=NamedPath(path_type=Path), default="covey-lab", show_default=True, help="Lab directory."
)


@command.subcommand(
    "up",
    examples=[
        "covey lab up --nodes 3 --detach",
        "covey lab up --dir /tmp/two --nodes 2",
        "covey lab up --label n1,n2:role=web --label n3:role=db",
    ],
)
@click.option("--nodes", type=int, metavar="N", help="Number of nodes (default: 3, or the existing lab's size).")
@click.option("--servers", type=int, metavar="N", help="Number of registry servers (default: 3, or 1 below 3 nodes).")
@_dir_option
@click.option(
    "--isolation",
    type=click.Choice(["process", "inline"]),
    default="process",
    show_default=True,
    help="One process per component, or one per node (inline).",
)
@click.option("--open", "open_", is_flag=True, help="Create the lab without encryption between nodes.")
@click.option(
    "--engine",
    type=click.Choice(["embedded", "etcd"]),
    help="The registry's engine (default: embedded, or the existing lab's). etcd must be on PATH.",
)
@click.option(
    "--etcd-members",
    type=click.IntRange(1, 5),
    metavar="N",
    help="With --engine etcd (default: 3, or 1 below 3 nodes).",
)
@click.option("--label", "labels", multiple=True, metavar="NODES:KEY=VALUE", help="Give new nodes a label; repeatable.")
@click.option("--detach", is_flag=True, help="Leave the nodes running in the background.")
def up(
    nodes: int | None,
    servers: int | None,
    directory: Path,
    isolation: str,
    open_: bool,
    engine: str | None,
    etcd_members: int | None,
    labels: tuple[str, ...],
    detach: bool,
) -> int:
    """Start a cluster on this host and wait until all nodes are ready.

    Generates configuration files and keys, starts the daemons and forms a cluster named lab, with the first nodes as
    registry servers. For an existing lab, starts any stopped nodes; a higher --nodes or --servers expands it.
    It waits like `covey cluster wait-for ready`, but only reports a plugin that has failed.

    With --engine etcd, the lab also runs etcd, with its data in the lab directory. The commands kill, stop, start,
    pause and resume accept its members as etcd1, etcd2 and so on.

    With --detach, the lab runs until `covey lab down`. Otherwise the command shows live status until Ctrl-C, SIGTERM or
    SIGHUP, then stops the nodes it started. Files are kept.

    Each node uses eight processes. With --isolation inline, it uses one process and much less memory. The command
    fails if the host lacks the memory. A new lab of more than 40 nodes gets a longer liveness interval, which saves CPU
    time and slows failure detection. Its registry servers get a larger share of the CPUs than the other nodes. Its
    controllers poll less often, and the one for services is disabled.

    Startup fails after 60 s without progress, or after --timeout in total. Nodes are then left running for inspection.
    """
    import asyncio

    from .status import collect_status, render_status

    with _locked_lab_directory(directory):
        member_count = _etcd_member_count(directory, nodes, engine, etcd_members)
        lab, reservation = _write_lab_files(nodes, servers, directory, isolation, open_, member_count, labels)
        started = _start_lab(lab)
    if reservation is not None:
        reservation.release()
    if not detach:
        return _run_in_foreground(lab, started)
    data = asyncio.run(collect_status(lab))
    return print_local_result(data, lambda result: [*render_status(result), "", next_steps(lab)])


@contextmanager
def _locked_lab_directory(directory: Path) -> Iterator[None]:
    """Create and lock the lab directory. A new directory is removed again if no lab was written to it."""
    from covey.components.dcm.storage.lock import StateLock

    from .layout import exists, make_directory

    new = make_directory(directory)
    path = directory / ".up.lock"
    with StateLock(path) as lock:
        if lock.holder is not None:
            holder = f", process {lock.holder}" if lock.holder else ""
            raise Busy(f"another `covey lab up` is running in {directory}{holder}", "wait for it or use another --dir")
        try:
            yield
        finally:
            if new and not exists(directory):
                path.unlink()
                directory.rmdir()


def _etcd_member_count(directory: Path, nodes: int | None, engine: str | None, members: int | None) -> int:
    """Return the number of etcd members, which is 0 for the embedded engine and fixed for an existing lab."""
    from covey.config.registry import etcd_install_hint, has_etcd_client

    from . import etcd, layout

    if layout.exists(directory):
        count = layout.load(directory).etcd
        if engine not in (None, "etcd" if count else "embedded") or members not in (None, count):
            current = f"etcd with {count} member{'s' if count > 1 else ''}" if count else "the embedded engine"
            raise Refused(f"the lab in {directory} uses {current}", "use another --dir")
    elif engine == "etcd":
        count = members or layout.default_server_count(3 if nodes is None else nodes)
    elif members is not None:
        raise UsageError("--etcd-members needs --engine etcd")
    else:
        count = 0
    if count:
        etcd.find_program()
        if not has_etcd_client():
            raise Refused("the etcd engine needs the etcd client library", etcd_install_hint())
    return count


def _write_lab_files(
    nodes: int | None,
    servers: int | None,
    directory: Path,
    isolation: str,
    open_: bool,
    etcd_members: int = 0,
    label_arguments: tuple[str, ...] = (),
) -> tuple[Any, Any]:
    """Create or expand the lab's files; return the lab and, for a new one, its port reservation."""
    from . import layout, ports
    from .labels import labels_by_number
    from .memory import check_memory
    from .processes import find_daemon

    if layout.exists(directory):
        lab = layout.load(directory)
        count = lab.nodes if nodes is None else nodes
        layout.check_size(directory, count)
        check_memory(count - sum(find_daemon(node) is not None for node in lab), isolation)
        labels = labels_by_number(directory, count, label_arguments)
        return layout.grow(lab, count, isolation, servers, labels), None
    count = 3 if nodes is None else nodes
    layout.check_size(directory, count)
    server_count = layout.default_server_count(count) if servers is None else servers
    layout.check_servers(server_count, count)
    check_memory(count, isolation)
    labels = labels_by_number(directory, count, label_arguments)
    reservation = ports.choose(range(1, count + 1), etcd_members)
    mode = "open" if open_ else layout.DEFAULT_SECURITY_MODE
    lab = layout.create(directory, count, reservation.port, isolation, mode, server_count, etcd_members, labels=labels)
    return lab, reservation


def _start_lab(lab: Any) -> set[int]:
    """Bring the lab up; return the numbers of the nodes that were started for it."""
    import asyncio

    from .lifecycle import bring_down, bring_up
    from .progress import Progress, progress_bar

    started: list[Any] = []
    try:
        with progress_bar() as show:
            asyncio.run(_cancel_on_signal(bring_up(lab, Progress(settings().timeout, show), _report, started)))
    except KeyboardInterrupt, asyncio.CancelledError:
        _report("interrupted" + ("; stopping the started nodes" if started else ""))
        asyncio.run(bring_down(lab, _report, {daemon.node.number for daemon in started}))
        raise KeyboardInterrupt from None
    return {daemon.node.number for daemon in started}


def _report(text: str) -> None:
    with suppress(OSError):  # The terminal may have closed.
        print_note(f"lab: {text}")


async def _cancel_on_signal(work: Coroutine[Any, Any, None]) -> None:
    """Run `work`, cancelling it on SIGTERM or SIGHUP unless the signal is ignored."""
    import asyncio

    task = asyncio.ensure_future(work)
    loop = asyncio.get_running_loop()
    handled = [number for number in _STOP_SIGNALS if signal.getsignal(number) is signal.SIG_DFL]
    for number in handled:
        loop.add_signal_handler(number, task.cancel)
    try:
        await task
    finally:
        for number in handled:
            loop.remove_signal_handler(number)


def next_steps(lab: Any) -> str:
    """Return example commands for this lab."""
    from .layout import dir_argument

    option = dir_argument(lab.directory)
    first, last = lab.node("1"), lab.node(str(lab.nodes))
    states = [shlex.quote(str(node.state)) for node in (first, last)]
    hints = [f"covey --state {states[0]} cluster status", f"covey --state {states[1]} resource ls Host"]
    if last != first:
        hints.append(f"covey lab kill {last.name}{option}")
    return "try: " + "\n     ".join([*hints, f"covey lab down{option}"])


def _run_in_foreground(lab: Any, started: set[int]) -> int:
    import asyncio

    from .lifecycle import bring_down
    from .status import show_until

    async def run_until_stopped() -> None:
        stop = asyncio.Event()
        for number in (signal.SIGINT, *_STOP_SIGNALS):
            if signal.getsignal(number) is not signal.SIG_IGN or number == signal.SIGINT:
                asyncio.get_running_loop().add_signal_handler(number, stop.set)
        started_all = len(started) == lab.nodes
        _report("all nodes are online; Ctrl-C stops " + ("the lab" if started_all else "the newly started nodes"))
        try:
            await show_until(lab, stop, Stream(settings()))
        finally:  # This also runs after a broken pipe.
            if started_all:
                _report("stopping the lab; use `covey lab up --detach` to keep it running")
            else:
                _report("previously started nodes keep running; stop them with `covey lab down`")
            await bring_down(lab, _report, started)

    asyncio.run(run_until_stopped())
    return 0


@command.subcommand("down", examples=["covey lab down", "covey lab down --dir /tmp/two"])
@_dir_option
def down(directory: Path) -> int:
    """Stop all lab nodes, registry servers last.

    A node that does not stop in time is killed. Files are kept, so `covey lab up` resumes the lab. To delete the lab,
    remove its directory.
    """
    import asyncio

    from .disks import clone_of, remove, stop_nodes
    from .layout import load
    from .lifecycle import bring_down

    lab = load(directory)
    stopped = asyncio.run(bring_down(lab, _report))
    if (clone_node := clone_of(lab)).pid_file.exists():
        stop_nodes([clone_node], _report)
        remove(clone_node)

    def render(data: list[dict[str, Any]]) -> list[Block]:
        message = "the lab is down" if data else "the lab is already down"
        return [f"{message}; to delete its files, run: rm -r {shlex.quote(str(lab.directory))}"]

    return print_local_result(stopped, render)


@command.subcommand("status", examples=["covey lab status", "covey lab status -o json"])
@_dir_option
def status(directory: Path) -> int:
    """Show each lab node's process and cluster state."""
    import asyncio

    from .layout import load
    from .status import collect_status, render_status

    return print_local_result(asyncio.run(collect_status(load(directory))), render_status)


def _require_daemon(directory: Path, name_or_number: str, etcd: bool = True) -> Any:
    from .layout import dir_argument, load
    from .processes import find_daemon

    lab = load(directory)
    node = lab.process(name_or_number) if etcd else lab.node(name_or_number)
    daemon = find_daemon(node)
    if daemon is None:
        hint = f"`covey lab start {node.name}{dir_argument(node.directory)}` starts it"
        raise Refused(f"{node.name} is not running", hint)
    return daemon


def _render_fields(data: dict[str, Any]) -> list[Block]:
    return [Fields(list(data.items()))]


@command.subcommand("kill", examples=["covey lab kill 3"])
@click.argument("node", metavar="N")
@_dir_option
def kill(node: str, directory: Path) -> int:
    """Simulate a crash by killing a node's daemon with SIGKILL.

    Only the parent process is signalled. The command fails if any child process survives it.
    """
    import time

    from . import processes

    daemon = _require_daemon(directory, node)
    start_time = time.monotonic()
    count = processes.kill(daemon)
    data = {
        "node": daemon.node.number,
        "name": daemon.node.name,
        "pid": daemon.pid,
        "processes": count,
        "ms": round((time.monotonic() - start_time) * 1000, 1),
    }
    return print_local_result(
        data, lambda result: [f"{result['name']} killed; processes exited: {result['processes']}"]
    )


@command.subcommand("pause", examples=["covey lab pause 3"])
@click.argument("node", metavar="N")
@_dir_option
def pause(node: str, directory: Path) -> int:
    """Simulate a hung host by suspending a node's processes with SIGSTOP.

    The other nodes declare it failed after a few seconds. It rejoins after `covey lab resume`.
    """
    return _set_paused(directory, node, True)


@command.subcommand("resume", examples=["covey lab resume 3"])
@click.argument("node", metavar="N")
@_dir_option
def resume(node: str, directory: Path) -> int:
    """Resume a node suspended by `covey lab pause`."""
    return _set_paused(directory, node, False)


def _set_paused(directory: Path, name_or_number: str, paused: bool) -> int:
    from . import processes

    daemon = _require_daemon(directory, name_or_number)
    count = processes.set_paused(daemon, paused)
    data = {"node": daemon.node.number, "name": daemon.node.name, "pid": daemon.pid, "processes": count}
    done = "paused" if paused else "resumed"
    return print_local_result(data, lambda result: [f"{result['name']} {done}; processes: {result['processes']}"])


@command.subcommand("stop", examples=["covey lab stop 3"])
@click.argument("node", metavar="N")
@_dir_option
def stop(node: str, directory: Path) -> int:
    """Stop a node gracefully with SIGTERM and wait for it to exit.

    The node is killed if it does not stop in time.
    """
    from .lifecycle import STOP_TIMEOUT_SECONDS, stop_daemon

    return print_local_result(
        stop_daemon(_require_daemon(directory, node), _report, settings().timeout_or(STOP_TIMEOUT_SECONDS)),
        _render_fields,
    )


@command.subcommand("cut", examples=["covey lab cut 1 2", "covey lab cut 1 2 --one-way --network 127.1.0.0/16"])
@click.argument("first", metavar="A")
@click.argument("second", metavar="B")
@click.option("--one-way", is_flag=True, help="Drop only traffic from A to B.")
@click.option("--network", metavar="X", help="Only on this network or subnet, by name or prefix.")
@_dir_option
def cut(first: str, second: str, one_way: bool, network: str | None, directory: Path) -> int:
    """Simulate a network partition by silently dropping traffic between two nodes.

    The partition lasts until `covey lab heal` or a daemon restart. The nodes must have `lab: true` in their
    configuration, which is allowed only with loopback addresses.
    """
    import asyncio

    from . import partitions

    daemons = [_require_daemon(directory, name_or_number, etcd=False) for name_or_number in (first, second)]
    data = asyncio.run(partitions.cut(daemons[0].node, daemons[1].node, one_way, network))
    relation = "to" if one_way else "and"
    text = f"cut: {data['from_name']} {relation} {data['to_name']} on {', '.join(data['networks'])}"
    return print_local_result(data, lambda _: [text])


@command.subcommand("heal", examples=["covey lab heal"])
@_dir_option
def heal(directory: Path) -> int:
    """Remove all network partitions created by `covey lab cut`."""
    import asyncio

    from . import partitions
    from .layout import load
    from .processes import find_daemon

    nodes = [node for node in load(directory) if find_daemon(node) is not None]
    healed = asyncio.run(partitions.heal(nodes))
    return print_local_result({"nodes": healed}, lambda result: [f"partitions cleared on {len(result['nodes'])} nodes"])


@command.subcommand("start", examples=["covey lab start 3"])
@click.argument("node", metavar="N")
@_dir_option
def start(node: str, directory: Path) -> int:
    """Start a node's daemon and wait until it responds.

    A defined node then joins automatically. To wait for that, run `covey --state DIR/n1 cluster wait-for online`.
    """
    import asyncio

    from . import etcd, processes
    from .layout import Member, load
    from .lifecycle import wait_until_responding

    lab = load(directory)
    target = lab.process(node)
    daemon = etcd.start(target, lab.members) if isinstance(target, Member) else processes.start(target)

    async def wait() -> None:
        await wait_until_responding(daemon, asyncio.get_running_loop().time() + settings().timeout_or(30.0))

    if not isinstance(target, Member):  # A member responds only once etcd has a quorum.
        asyncio.run(wait())
    data = {"node": target.number, "name": target.name, "pid": daemon.pid, "log": str(target.log)}
    return print_local_result(data, _render_fields)


@command.subcommand("swap-disk", examples=["covey lab swap-disk 4 5"])
@click.argument("first", metavar="A")
@click.argument("second", metavar="B")
@_dir_option
def swap_disk(first: str, second: str, directory: Path) -> int:
    """Simulate swapping the disks of two hosts, and show their identity check results.

    Both nodes are restarted and should refuse to join. Repeat the command to swap the disks back. Swapping two of three
    registry servers loses quorum until then.
    """
    import asyncio

    from . import disks
    from .layout import load

    lab = load(directory)
    first_node, second_node = lab.node(first), lab.node(second)
    if first_node == second_node:
        raise Refused(f"cannot swap the disk of {first_node.name} with itself", "pass two different nodes")
    with _locked_lab_directory(directory):
        disks.stop_nodes((first_node, second_node), _report)
        if not disks.swap(first_node, second_node):
            _report("completed an interrupted swap; repeat the command to swap again")
        results = asyncio.run(
            disks.check_identities((first_node, second_node), settings().timeout_or(IDENTITY_CHECK_TIMEOUT_SECONDS))
        )
    return print_local_result(results, _render_identity_results, code=_identity_exit_code(results))


@command.subcommand("clone", examples=["covey lab clone 3"])
@click.argument("node", metavar="N")
@_dir_option
def clone(node: str, directory: Path) -> int:
    """Simulate booting a copy of a node's disk on another host, and show the identity check result.

    If the original is online, the clone is rejected and deleted. If the original is stopped and the clone joins, it
    counts as replacement hardware, and `covey lab start N` starts it from then on. Either way, the clone is stopped
    before the command returns.
    """
    import asyncio

    from . import disks
    from .layout import load
    from .processes import find_daemon

    lab = load(directory)
    original = lab.node(node)
    with _locked_lab_directory(directory):
        disks.stop_nodes([disks.clone_of(lab)], _report)  # An earlier run may have left one.
        original_stopped = find_daemon(original) is None
        copied, results = disks.copy(lab, original), list[dict[str, Any]]()
        try:
            results = asyncio.run(
                disks.check_identities([copied], settings().timeout_or(IDENTITY_CHECK_TIMEOUT_SECONDS))
            )
        finally:
            disks.stop_nodes([copied], lambda _: None)
            if original_stopped and results and results[0]["state"] == "online":
                disks.replace_with_clone(original, copied)
            disks.remove(copied)
    return print_local_result(
        [{**results[0], "machine": f"copy of {original.name}"}],
        _render_identity_results,
        code=_identity_exit_code(results),
    )


def _identity_exit_code(results: list[dict[str, Any]]) -> int:
    from .disks import DECIDED_STATES

    return 0 if all(result["state"] in DECIDED_STATES for result in results) else Timeout.exit_code


@command.subcommand("run", examples=["covey lab run examples/primary_dies.yaml"])
@click.argument("scenario", metavar="SCENARIO.yaml", type=click.Path(dir_okay=False, allow_dash=True))
@click.option(
    "--dir", "directory", type=NamedPath(path_type=Path), help="Create and keep the lab here (default: temporary)."
)
def run(scenario: str, directory: Path | None) -> int:
    """Run a scenario file against a new lab, then stop the lab.

    Each step is a covey command, such as `covey lab kill 1`, or a command with expectations:

    \b
    {do: COMMAND, on: NODE, code: EXIT_CODE, shows: TEXT, within: TIME}

    The first failing step ends the run with exit code 1 and leaves the lab's files for inspection. Use - to read
    standard input.
    """
    import asyncio
    import shutil
    import tempfile

    from . import layout
    from .lifecycle import bring_down
    from .scenario import load_scenario, run_scenario

    loaded = load_scenario(scenario)
    if directory is not None and layout.exists(directory):
        raise Refused(f"a lab already exists in {directory}", "scenarios need a new lab; use another --dir")
    lab_directory = directory or Path(tempfile.mkdtemp(prefix="covey-"))
    with _locked_lab_directory(lab_directory):
        lab, reservation = _write_lab_files(loaded.nodes, loaded.servers, lab_directory, loaded.isolation, False)
        _start_lab(lab)
    reservation.release()
    try:
        results = run_scenario(lab, loaded, _report)
    finally:
        asyncio.run(bring_down(lab, lambda _: None))
    if directory is None:
        shutil.rmtree(lab_directory)
    return print_local_result(results, lambda steps: [f"all {len(steps)} steps passed"])


def _render_identity_results(data: list[dict[str, Any]]) -> list[Block]:
    return [
        f"{result['machine']}: {result['state']}" + (f": {result['reason']}" if result["reason"] else "")
        for result in data
    ]
