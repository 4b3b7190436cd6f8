"""The `covey lab` commands."""

from __future__ import annotations

import shlex
import signal
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import click

from ...errors import Busy, Refused, Timeout, UsageError
from ..core.command_types import CommandGroup
from ..core.file_arguments import NamedPath
from ..core.options import settings
from ..core.output import Block, Fields, Stream, print_note
from ..core.session import print_local_result

command = CommandGroup(
    "lab",
    help="Run a test cluster on this host and inject faults into it.\n\n"
    "Each node has its own processes, files and loopback addresses on two networks. Node 1 has the state "
    "directory DIR/n1, the configuration DIR/n1.yaml and the log DIR/n1.log; connect to it with `covey "
    "--state DIR/n1 …`. The arguments N, A and B are node numbers or names. Lab commands affect only "
    "processes that the lab started.",
)

DECIDE_SECONDS = 20.0
"""Default timeout for a node's identity check."""

_ENDING = (signal.SIGTERM, signal.SIGHUP)


def _dir(function: Any) -> Any:
    return click.option(
        "--dir",
        "folder",
        type=NamedPath(path_type=Path),
        default="covey-lab",
        show_default=True,
        help="Lab directory.",
    )(function)


@command.subcommand("up", examples=["covey lab up --nodes 3 --detach", "covey lab up --dir /tmp/two --nodes 2"])
@click.option("--nodes", type=int, metavar="N", help="Number of nodes (default: 3, or the existing lab's size).")
@click.option("--servers", type=int, metavar="N", help="Number of registry servers (default: 3, or 1 below 3 nodes).")
@_dir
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
@click.option("--detach", is_flag=True, help="Leave the nodes running in the background.")
def up(
    nodes: int | None,
    servers: int | None,
    folder: Path,
    isolation: str,
    open_: bool,
    engine: str | None,
    etcd_members: int | None,
    detach: bool,
) -> int:
    """Start a cluster on this host and wait until all nodes are online.

    Generates configuration files and keys, starts the daemons and forms a cluster named lab, with the first nodes as
    registry servers. For an existing lab, starts any stopped nodes; a higher --nodes or --servers expands it.

    With --engine etcd, the lab also runs etcd, with its data in the lab directory. The commands kill, stop, start,
    pause and resume accept its members as etcd1, etcd2 and so on.

    With --detach, the lab runs until `covey lab down`. Otherwise the command shows live status until Ctrl-C, SIGTERM or
    SIGHUP, then stops the nodes it started. Files are kept.

    Each node uses eight processes and about 120 MB, or one process and less memory with --isolation inline. The command
    fails if the host lacks the memory. A new lab of more than 40 nodes gets a longer liveness interval, which saves CPU
    time and slows failure detection. Its registry servers get a larger share of the CPUs than the other nodes.

    Startup fails after 60 s without progress, or after --timeout in total. Nodes are then left running for inspection.
    """
    import asyncio

    from .status import blocks, look_at

    with _alone(folder):
        lab, choice = _written(nodes, servers, folder, isolation, open_, _etcd(folder, nodes, engine, etcd_members))
        started = _started(lab)
    if choice is not None:
        choice.release()
    if not detach:
        return _attended(lab, started)
    data = asyncio.run(look_at(lab))
    return print_local_result(data, lambda found: [*blocks(found), "", next_steps(lab)])


@contextmanager
def _alone(folder: Path) -> Iterator[None]:
    """Create and lock the lab directory. A new directory is removed again if no lab was written to it."""
    from ...components.dcm.storage.lock import FolderLock
    from .layout import exists, make_directory

    new = make_directory(folder)
    path = folder / ".up.lock"
    with FolderLock(path) as lock:
        if lock.holder is not None:
            who = f", process {lock.holder}" if lock.holder else ""
            raise Busy(f"another `covey lab up` is running in {folder}{who}", "wait for it or use another --dir")
        try:
            yield
        finally:
            if new and not exists(folder):
                path.unlink()
                folder.rmdir()


def _etcd(folder: Path, nodes: int | None, engine: str | None, members: int | None) -> int:
    """Return the number of etcd members, which is 0 for the embedded engine and fixed for an existing lab."""
    from ...config.registry import INSTALL_HINT, has_etcd_client
    from . import etcd, layout

    if layout.exists(folder):
        count = layout.load(folder).etcd
        if engine not in (None, "etcd" if count else "embedded") or members not in (None, count):
            has = f"etcd with {count} member{'s' if count > 1 else ''}" if count else "the embedded engine"
            raise Refused(f"the lab in {folder} uses {has}", "use another --dir")
    elif engine == "etcd":
        count = members or layout.default_server_count(3 if nodes is None else nodes)
    elif members is not None:
        raise UsageError("--etcd-members needs --engine etcd")
    else:
        count = 0
    if count:
        etcd.program()
        if not has_etcd_client():
            raise Refused("the etcd engine needs the etcd client library", INSTALL_HINT)
    return count


def _written(
    nodes: int | None, servers: int | None, folder: Path, isolation: str, open_: bool, etcd: int = 0
) -> tuple[Any, Any]:
    """Create or expand the lab's files; return the lab and, for a new one, its port reservation."""
    from . import layout as folders
    from . import ports
    from .memory import must_fit
    from .processes import find_daemon

    if folders.exists(folder):
        lab = folders.load(folder)
        count = lab.nodes if nodes is None else nodes
        folders.check(folder, count)
        must_fit(count - sum(find_daemon(node) is not None for node in lab), isolation)
        return folders.grown(lab, count, isolation, servers), None
    count = 3 if nodes is None else nodes
    folders.check(folder, count)
    serving = folders.default_server_count(count) if servers is None else servers
    folders.check_servers(serving, count)
    must_fit(count, isolation)
    choice = ports.choose(range(1, count + 1), etcd)
    mode = "open" if open_ else folders.MODE
    return folders.create(folder, count, choice.port, isolation, mode, serving, etcd), choice


def _started(lab: Any) -> set[int]:
    """Bring the lab up; return the numbers of the nodes that were started for it."""
    import asyncio

    from .lifecycle import bring_down, bring_up
    from .progress import Progress, bar

    started: list[Any] = []
    try:
        with bar() as show:
            asyncio.run(_interruptible(bring_up(lab, Progress(settings().timeout, show), _report, started)))
    except (KeyboardInterrupt, asyncio.CancelledError):
        _report("interrupted" + ("; stopping the started nodes" if started else ""))
        asyncio.run(bring_down(lab, _report, {daemon.node.number for daemon in started}))
        raise KeyboardInterrupt from None
    return {daemon.node.number for daemon in started}


def _report(text: str) -> None:
    with suppress(OSError):  # keep going if the terminal has closed
        print_note(f"lab: {text}")


async def _interruptible(work: Coroutine[Any, Any, None]) -> None:
    """Run `work`, cancelling it on SIGTERM or SIGHUP unless the signal is ignored."""
    import asyncio

    doing = asyncio.ensure_future(work)
    loop = asyncio.get_running_loop()
    usual = [number for number in _ENDING if signal.getsignal(number) is signal.SIG_DFL]
    for number in usual:
        loop.add_signal_handler(number, doing.cancel)
    try:
        await doing
    finally:
        for number in usual:
            loop.remove_signal_handler(number)


def next_steps(lab: Any) -> str:
    """Return example commands for this lab."""
    from .layout import option

    where = option(lab.folder)
    first, last = lab.node("1"), lab.node(str(lab.nodes))
    states = [shlex.quote(str(node.state)) for node in (first, last)]
    hints = [f"covey --state {states[0]} cluster status", f"covey --state {states[1]} resource ls Host"]
    if last != first:
        hints.append(f"covey lab kill {last.number}{where}")
    return "try: " + "\n     ".join([*hints, f"covey lab down{where}"])


def _attended(lab: Any, started: set[int]) -> int:
    import asyncio

    from .lifecycle import bring_down
    from .status import show_until

    async def attend() -> None:
        ended = asyncio.Event()
        for number in (signal.SIGINT, *_ENDING):
            if signal.getsignal(number) is not signal.SIG_IGN or number == signal.SIGINT:
                asyncio.get_running_loop().add_signal_handler(number, ended.set)
        whole = len(started) == lab.nodes
        _report("all nodes are online; Ctrl-C stops " + ("the lab" if whole else "the newly started nodes"))
        try:
            await show_until(lab, ended, Stream(settings()))
        finally:  # including on a broken pipe
            if whole:
                _report("stopping the lab; use `covey lab up --detach` to keep it running")
            else:
                _report("previously started nodes keep running; stop them with `covey lab down`")
            await bring_down(lab, _report, started)

    asyncio.run(attend())
    return 0


@command.subcommand("down", examples=["covey lab down", "covey lab down --dir /tmp/two"])
@_dir
def down(folder: Path) -> int:
    """Stop all lab nodes, registry servers last.

    A node that does not stop in time is killed. Files are kept, so `covey lab up` resumes the lab. To delete the lab,
    remove its directory.
    """
    import asyncio

    from .disks import clone_of, off, remove
    from .layout import load
    from .lifecycle import bring_down

    lab = load(folder)
    ends = asyncio.run(bring_down(lab, _report))
    if (left := clone_of(lab)).record.exists():
        off([left], _report)
        remove(left)

    def text(data: list[dict[str, Any]]) -> list[Block]:
        said = "the lab is down" if data else "the lab is already down"
        return [f"{said}; to delete its files, run: rm -r {shlex.quote(str(lab.folder))}"]

    return print_local_result(ends, text)


@command.subcommand("status", examples=["covey lab status", "covey lab status -o json"])
@_dir
def status(folder: Path) -> int:
    """Show each lab node's process and cluster state."""
    import asyncio

    from .layout import load
    from .status import blocks, look_at

    return print_local_result(asyncio.run(look_at(load(folder))), blocks)


def _found(folder: Path, typed: str, etcd: bool = True) -> Any:
    from .layout import load, option
    from .processes import find_daemon

    lab = load(folder)
    node = lab.process(typed) if etcd else lab.node(typed)
    daemon = find_daemon(node)
    if daemon is None:
        raise Refused(
            f"{node.name} is not running",
            f"`covey lab start {node.name if node in lab.members else node.number}{option(node.folder)}` starts it",
        )
    return daemon


def _fields(data: dict[str, Any]) -> list[Block]:
    return [Fields(list(data.items()))]


@command.subcommand("kill", examples=["covey lab kill 3"])
@click.argument("node", metavar="N")
@_dir
def kill(node: str, folder: Path) -> int:
    """Simulate a crash by killing a node's daemon with SIGKILL.

    Only the parent process is signalled. The command fails if any child process survives it.
    """
    import time

    from . import processes

    daemon = _found(folder, node)
    began = time.monotonic()
    count = processes.kill(daemon)
    data = {
        "node": daemon.node.number,
        "name": daemon.node.name,
        "pid": daemon.pid,
        "processes": count,
        "ms": round((time.monotonic() - began) * 1000, 1),
    }
    return print_local_result(data, lambda found: [f"{found['name']} killed; processes exited: {found['processes']}"])


@command.subcommand("pause", examples=["covey lab pause 3"])
@click.argument("node", metavar="N")
@_dir
def pause(node: str, folder: Path) -> int:
    """Simulate a hung host by suspending a node's processes with SIGSTOP.

    The other nodes declare it failed after a few seconds. It rejoins after `covey lab resume`.
    """
    return _freeze(folder, node, True)


@command.subcommand("resume", examples=["covey lab resume 3"])
@click.argument("node", metavar="N")
@_dir
def resume(node: str, folder: Path) -> int:
    """Resume a node suspended by `covey lab pause`."""
    return _freeze(folder, node, False)


def _freeze(folder: Path, typed: str, frozen: bool) -> int:
    from . import processes

    daemon = _found(folder, typed)
    count = processes.freeze(daemon, frozen)
    data = {"node": daemon.node.number, "name": daemon.node.name, "pid": daemon.pid, "processes": count}
    done = "paused" if frozen else "resumed"
    return print_local_result(data, lambda found: [f"{found['name']} {done}; processes: {found['processes']}"])


@command.subcommand("stop", examples=["covey lab stop 3"])
@click.argument("node", metavar="N")
@_dir
def stop(node: str, folder: Path) -> int:
    """Stop a node gracefully with SIGTERM and wait for it to exit.

    The node is killed if it does not stop in time.
    """
    from .lifecycle import STOP_SECONDS, end

    return print_local_result(end(_found(folder, node), _report, settings().timeout_or(STOP_SECONDS)), _fields)


@command.subcommand("cut", examples=["covey lab cut 1 2", "covey lab cut 1 2 --one-way --network 127.1.0.0/16"])
@click.argument("first", metavar="A")
@click.argument("second", metavar="B")
@click.option("--one-way", is_flag=True, help="Drop only traffic from A to B.")
@click.option("--network", metavar="X", help="Only on this network or subnet, by name or prefix.")
@_dir
def cut(first: str, second: str, one_way: bool, network: str | None, folder: Path) -> int:
    """Simulate a network partition by silently dropping traffic between two nodes.

    The partition lasts until `covey lab heal` or a daemon restart. The nodes must have `lab: true` in their
    configuration, which is allowed only with loopback addresses.
    """
    import asyncio

    from .partitions import cut as cut_off

    daemons = [_found(folder, typed, etcd=False) for typed in (first, second)]
    data = asyncio.run(cut_off(daemons[0].node, daemons[1].node, one_way, network))
    way = "to" if one_way else "and"
    return print_local_result(
        data, lambda found: [f"cut: n{found['from']} {way} n{found['to']} on {', '.join(found['networks'])}"]
    )


@command.subcommand("heal", examples=["covey lab heal"])
@_dir
def heal(folder: Path) -> int:
    """Remove all network partitions created by `covey lab cut`."""
    import asyncio

    from .layout import load
    from .partitions import heal as mend
    from .processes import find_daemon

    nodes = [node for node in load(folder) if find_daemon(node) is not None]
    healed = asyncio.run(mend(nodes))
    return print_local_result({"nodes": healed}, lambda found: [f"partitions cleared on {len(found['nodes'])} nodes"])


@command.subcommand("start", examples=["covey lab start 3"])
@click.argument("node", metavar="N")
@_dir
def start(node: str, folder: Path) -> int:
    """Start a node's daemon and wait until it responds.

    A defined node then joins automatically. To wait for that, run `covey --state DIR/n1 cluster wait-for online`.
    """
    import asyncio

    from . import etcd, processes
    from .layout import Member, load
    from .lifecycle import greeted

    lab = load(folder)
    found = lab.process(node)
    daemon = etcd.start(found, lab.members) if isinstance(found, Member) else processes.start(found)

    async def wait() -> None:
        await greeted(daemon, asyncio.get_running_loop().time() + settings().timeout_or(30.0))

    if not isinstance(found, Member):  # a member responds only once etcd has a quorum
        asyncio.run(wait())
    data = {"node": found.number, "name": found.name, "pid": daemon.pid, "log": str(found.log)}
    return print_local_result(data, _fields)


@command.subcommand("swap-disk", examples=["covey lab swap-disk 4 5"])
@click.argument("first", metavar="A")
@click.argument("second", metavar="B")
@_dir
def swap_disk(first: str, second: str, folder: Path) -> int:
    """Simulate swapping the disks of two hosts, and show their identity check results.

    Both nodes are restarted and should refuse to join. Repeat the command to swap the disks back. Swapping two of three
    registry servers loses quorum until then.
    """
    import asyncio

    from . import disks
    from .layout import load

    lab = load(folder)
    one, other = lab.node(first), lab.node(second)
    if one == other:
        raise Refused(f"cannot swap the disk of {one.name} with itself", "pass two different nodes")
    with _alone(folder):
        disks.off((one, other), _report)
        if not disks.swap(one, other):
            _report("completed an interrupted swap; repeat the command to swap again")
        found = asyncio.run(disks.see((one, other), settings().timeout_or(DECIDE_SECONDS)))
    return print_local_result(found, _seen, code=_undecided(found))


@command.subcommand("clone", examples=["covey lab clone 3"])
@click.argument("node", metavar="N")
@_dir
def clone(node: str, folder: Path) -> int:
    """Simulate booting a copy of a node's disk on another host, and show the identity check result.

    If the original is online, the clone is rejected and deleted. If the original is stopped and the clone joins, it
    counts as replacement hardware, and `covey lab start N` starts it from then on. Either way, the clone is stopped
    before the command returns.
    """
    import asyncio

    from . import disks
    from .layout import load
    from .processes import find_daemon

    lab = load(folder)
    original = lab.node(node)
    with _alone(folder):
        disks.off([disks.clone_of(lab)], _report)  # one that was left behind
        alone = find_daemon(original) is None
        copied, found = disks.copy(lab, original), list[dict[str, Any]]()
        try:
            found = asyncio.run(disks.see([copied], settings().timeout_or(DECIDE_SECONDS)))
        finally:
            disks.off([copied], lambda _: None)
            if alone and found and found[0]["state"] == "online":
                disks.take_over(original, copied)
            disks.remove(copied)
    return print_local_result([{**found[0], "machine": f"copy of {original.name}"}], _seen, code=_undecided(found))


def _undecided(found: list[dict[str, Any]]) -> int:
    from .disks import DECIDED

    return 0 if all(one["state"] in DECIDED for one in found) else Timeout.exit_code


@command.subcommand("run", examples=["covey lab run examples/primary_dies.yaml"])
@click.argument("scenario", metavar="SCENARIO.yaml", type=click.Path(dir_okay=False, allow_dash=True))
@click.option(
    "--dir", "folder", type=NamedPath(path_type=Path), help="Create and keep the lab here (default: temporary)."
)
def run(scenario: str, folder: Path | None) -> int:
    """Run a scenario file against a new lab, then stop the lab.

    Each step is a covey command, such as `covey lab kill 1`, or a command with expectations:

    \b
    {do: COMMAND, on: NODE, code: EXIT_CODE, shows: TEXT, within: TIME}

    The first failing step ends the run with exit code 1 and leaves the lab's files for inspection.
    """
    import asyncio
    import shutil
    import tempfile

    from . import layout as folders
    from .lifecycle import bring_down
    from .scenario import load_scenario, play

    wanted = load_scenario(scenario)
    if folder is not None and folders.exists(folder):
        raise Refused(f"a lab already exists in {folder}", "scenarios need a new lab; use another --dir")
    place = folder or Path(tempfile.mkdtemp(prefix="covey-"))
    with _alone(place):
        lab, choice = _written(wanted.nodes, wanted.servers, place, wanted.isolation, False)
        _started(lab)
    choice.release()
    try:
        done = play(lab, wanted, _report)
    finally:
        asyncio.run(bring_down(lab, lambda _: None))
    if folder is None:
        shutil.rmtree(place)
    return print_local_result(done, lambda found: [f"all {len(found)} steps passed"])


def _seen(data: list[dict[str, Any]]) -> list[Block]:
    return [f"{one['machine']}: {one['state']}" + (f": {one['reason']}" if one["reason"] else "") for one in data]
