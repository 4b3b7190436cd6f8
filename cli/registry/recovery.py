"""`covey registry backup`, `restore`, `adopt`, `force` and `accept-rollback`."""

import io
import os
import pwd
import shlex
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.file_arguments import FileName, read_input
from covey.cli.core.options import Settings, settings
from covey.cli.core.output import (
    Block,
    Envelope,
    Fields,
    Table,
    print_note,
    print_result,
    print_warning,
    timestamp,
    write_bytes,
)
from covey.cli.core.session import Session, command_schema, print_local_result, run_in_session, run_query
from covey.cli.core.waiting import confirm, yes_option
from covey.components.operations.waiting import TRANSIENT_ERRORS
from covey.config.secrets.file_modes import make_output_private
from covey.errors import Busy, CoveyError, InvalidFile, NoQuorum, Refused, UsageError

from .backups import read_newest
from .bulk import TRANSFER_TIMEOUT_SECONDS

if TYPE_CHECKING:
    from covey.components.dcm.recovery.old_servers import OldServer
    from covey.components.interfaces.hold import Hold
    from covey.components.interfaces.registry import BackupTransfer, Consistency, Operation, RollbackResult

ELECTION_WAIT_SECONDS = 5.0
"""Seconds to wait for a primary: an election takes two."""

RETRIED_ERRORS: tuple[type[CoveyError], ...] = (*TRANSIENT_ERRORS, Busy)
"""These include NotPrimary."""

STALE_WARNING = "this is a stale backup of one replica, and may lack writes that were acknowledged before it was taken"

SURVIVING_SERVER_HINT = (
    "nothing was changed. To keep those writes, bring a majority of the servers online; if that is impossible, stop "
    "covey on a surviving server and run `covey registry force` there. To go back to the backup, stop covey on the "
    "old servers first, or pass --force. If the cluster has already been restored there, just start this node"
)

RUNNING_SERVER_HINT = (
    "nothing was changed. Check `covey registry status` there. If the quorum cannot return, stop covey there, and "
    "compare the replicas with `covey registry force --check`. If you cannot stop it, pass --force"
)

hold_option = click.option(
    "--hold/--no-hold",
    default=True,
    help="Change no declared resource, start no service or job, and grant no lock until `covey cluster resume`. "
    "Default: hold.",
)
node_file_option = click.option(
    "--node",
    "node_file",
    metavar="YAML",
    default="node.yaml",
    show_default=True,
    help="This node's configuration file.",
)
number_option = click.option(
    "--number",
    type=click.IntRange(min=1),
    help="Node number (default: this host's former number, or else the first registry server's).",
)


@standalone_command(
    "backup",
    examples=[
        "covey registry backup night.backup",
        "covey registry backup --check night.backup",
        "covey registry backup rescue.backup --consistency stale",
    ],
)
@click.argument("file", type=FileName())
@click.option("--check", is_flag=True, help="Verify an existing backup; does not need a running node.")
@click.option(
    "--consistency",
    type=click.Choice(["linear", "stale"]),
    default="linear",
    show_default=True,
    help="linear: has every acknowledged write. stale: copies one replica and works without a quorum.",
)
def backup(file: str, check: bool, consistency: Consistency) -> int:
    """Back up the running registry to FILE.

    The backup includes every previously acknowledged write and can be taken from any node. FILE is created atomically
    and never overwritten. Use `covey registry restore` to rebuild a cluster from it.

    A stale backup may lack recent writes. The file records that, and `restore` warns about it.

    Use - as FILE to write to standard output, or with --check to read standard input.
    """
    from covey.components.registry import administration as files

    if check:
        loaded, size = _read_backup(file)
        summary = _backup_summary(file, size, loaded.header)
        return print_local_result(summary, lambda data: [*_render_backup(data), "the backup is intact"])
    if file == "-":
        return _backup_to_standard_output(consistency)
    path = Path(file)
    files.check_absent(path)

    async def request(session: Session) -> Any:
        label = files.write(path, await _download_snapshot(session, consistency), timestamp(), consistency)
        return _backup_summary(str(path), path.stat().st_size, label)

    return run_query(request, _render_backup, timeout=TRANSFER_TIMEOUT_SECONDS)


def _backup_to_standard_output(consistency: Consistency) -> int:
    from covey.components.registry import administration as files

    if sys.__stdout__ is None:
        raise UsageError("standard output is closed", "redirect it, or pass a file name")
    if sys.stdout.isatty():
        raise UsageError("a backup is binary data and is not written to a terminal", "redirect it, or pass a file name")
    if settings().output not in (None, "table"):
        raise UsageError(f"the backup and -o {settings().output} cannot share standard output", "pass a file name")
    record = run_in_session(partial(_download_snapshot, consistency=consistency), timeout=TRANSFER_TIMEOUT_SECONDS)
    label, line = files.make_header(record, timestamp(), "the backup", consistency)
    make_output_private()
    write_bytes(line)
    write_bytes(record)
    print_note(f"backed up {label.keys} keys of {label.cluster_name} at revision {label.revision}")
    if consistency == "stale":
        print_note(STALE_WARNING)
    return 0


def _read_backup(file: str) -> tuple[Any, int]:
    """Return a verified backup from a file or standard input, and its size."""
    from covey.components.registry import administration as files

    if file != "-":
        return files.read(Path(file)), Path(file).stat().st_size
    data = read_input(file)
    return files.read_from(io.BytesIO(data), "standard input"), len(data)


async def _download_snapshot(session: Session, consistency: Consistency) -> bytes:
    from covey.components.registry.administration import download_backup

    transfer = await _begin_backup(session, consistency)

    def note_progress(number: int) -> None:
        if session.settings.timeout is None:  # Only --timeout limits a download that advances.
            session.restart_timeout(TRANSFER_TIMEOUT_SECONDS)
        if sys.stderr.isatty() and number % 16 == 15:
            print_note(f"… {(number + 1) * 100 // transfer.parts} %")

    return await download_backup(lambda node: session.registry(node=node), transfer, note_progress)


async def _begin_backup(session: Session, consistency: Consistency) -> BackupTransfer:
    """Start a backup, waiting for an election or for another backup if necessary."""
    import asyncio

    node: int | None = None
    deadline = asyncio.get_running_loop().time() + ELECTION_WAIT_SECONDS
    while True:
        try:
            return await session.registry(node=node).backup(consistency=consistency)
        except RETRIED_ERRORS as error:
            node = error.details.get("primary") or None
            if asyncio.get_running_loop().time() > deadline:
                if isinstance(error, NoQuorum) and consistency != "stale":
                    error.hint = "`--consistency stale` copies one replica without a quorum"
                raise
            if node is None:
                await asyncio.sleep(0.1)


def _backup_summary(file: str, size: int, label: Any) -> dict[str, Any]:
    return {
        "file": file,
        "bytes": size,
        "cluster": {"name": label.cluster_name, "id": label.cluster_id},
        "taken_at": label.taken_at,
        "revision": label.revision,
        "incarnation": list(label.incarnation),
        "keys": label.keys,
        "consistency": label.consistency,
    }


def _render_backup(data: dict[str, Any]) -> list[Block]:
    shown = {
        **data,
        "cluster": _format_cluster(data["cluster"]),
        "incarnation": _format_incarnation(data["incarnation"]),
    }
    return [Fields(list(shown.items())), *([STALE_WARNING] if data["consistency"] == "stale" else [])]


def _format_cluster(cluster: dict[str, Any]) -> str:
    return f"{cluster['name']} ({cluster['id']})"


def _format_incarnation(incarnation: list[int] | None) -> str:
    return ".".join(map(str, incarnation)) if incarnation else "-"


@standalone_command(
    "restore",
    examples=[
        "covey registry restore /var/backups/covey --node /etc/covey/node.yaml",
        "covey registry restore night.backup --node n1.yaml --check",
    ],
)
@click.argument("file")
@node_file_option
@number_option
@click.option("--check", is_flag=True, help="Validate the backup, this host and any etcd, and only print the plan.")
@click.option("--force", is_flag=True, help="Restore even if an old registry server answers as a member.")
@hold_option
@yes_option
def restore(file: str, node_file: str, number: int | None, check: bool, force: bool, hold: bool, yes: bool) -> int:
    """Restore a cluster from a backup, with this host as its only registry server.

    Use this when all registry servers are lost. Make sure that none is still running, or there will be two clusters
    with the same name. The restore is refused if an old server answers as a member of this cluster, even if it is
    offline or waits for a quorum. Without a `cluster.secret`, any answer counts. That server's replica may be newer
    than the backup: see `covey registry force`. A server that does not answer may still be running.

    Requires a stopped daemon, a state directory without a cluster, and a configuration file and key (see `covey node
    init`). With a `cluster` section, a missing key is generated. This node replaces the node with the same number;
    other nodes remain defined. Afterwards, run `covey node start`.

    The cluster is then held, because the backup may be outdated: see `covey cluster resume`.

    The `registry` section of the configuration file selects the engine, so this also moves a cluster to or from etcd.

    If FILE is a directory, its newest intact backup is used, scheduled or not. Use - to read standard input.
    """
    from covey.components.dcm.recovery import restore_backup
    from covey.components.registry.administration import check_install, safeguard_store
    from covey.components.sections.versions import Restore

    if file != "-" and Path(file).is_dir():
        file, loaded = read_newest(Path(file))
    else:
        loaded, _ = _read_backup(file)
    if loaded.header.consistency == "stale":
        print_warning(STALE_WARNING)
    config = _load_node_file(node_file)
    section = config.registry.model_dump(mode="json")
    host, plan = _plan_recovery(config, loaded, number, dry_run=check)
    data = {"file": file, "consistency": loaded.header.consistency, **_plan_summary(plan, config, node_file)}
    data["hold"] = hold
    _check_old_servers(config, host, plan, force=force, dry_run=check)
    if check:
        check_install(section, plan.replica.cluster.id)
        return print_local_result(data, lambda data: [*_render_plan(data), "nothing was changed"])
    confirm(f"{_describe_restore(data)} Restore it here?", yes)
    if not yes:  # An old server may have started while the prompt was waiting.
        _check_old_servers(config, host, plan, force=force, dry_run=False)
    command = f"registry restore{'' if hold else ' --no-hold'} (backup of {loaded.header.taken_at})"
    record = Restore(timestamp(), f"{_user_name()}@{host.name}", command)
    writes = [restore_backup.record_restore(loaded, record), *safeguard_store(loaded.store, _new_hold(hold))]
    plan = _apply_recovery(config, loaded, host, plan, writes, partial(restore_backup.restore, section=section))
    return _print_recovery(data, config, host, plan)


def _new_hold(hold: bool) -> Hold | None:
    """Return what to store for --hold, or None for --no-hold."""
    from covey.components.interfaces.hold import Hold

    return Hold(timestamp()) if hold else None


def _print_hold(hold: bool) -> None:
    from covey.components.records.hold import WAITING

    if hold:
        print_note(f"the cluster is held: {WAITING}")
        print_note("when the nodes are online, check `covey cluster resume --plan`, and resume it")


def _user_name() -> str:
    with suppress(KeyError):
        return pwd.getpwuid(os.getuid()).pw_name
    return f"uid {os.getuid()}"


@standalone_command(
    "adopt",
    examples=["covey registry adopt --node /etc/covey/node.yaml", "covey registry adopt prod --node n1.yaml --check"],
)
@click.argument("which", metavar="[CLUSTER]", required=False)
@node_file_option
@number_option
@click.option("--check", is_flag=True, help="Validate the data in etcd and this host, and only print the plan.")
@hold_option
@yes_option
def adopt(which: str | None, node_file: str, number: int | None, check: bool, hold: bool, yes: bool) -> int:
    """Adopt a cluster's data in etcd, with this host as its only registry server.

    Use this when every registry server has lost its state directory, but etcd is intact. All keys are kept. It is
    refused while a registry server is connected to etcd. The cluster is then held, because etcd may have been
    restored from a snapshot: see `covey cluster resume`.

    CLUSTER is a name or an id. It defaults to `cluster.name` in the configuration file, or else to the only cluster
    under `registry.prefix`.

    Requires a stopped daemon whose state directory has no cluster. This node replaces the node with the same number;
    other nodes remain defined. Afterwards, run `covey node start`.
    """
    from covey.components.dcm.membership.stored_clusters import choose_cluster
    from covey.components.dcm.recovery import restore_backup
    from covey.components.registry.administration import read_stored, safeguard_store, stored_clusters

    config = _load_node_file(node_file)
    if config.registry.engine != "etcd":
        hint = "add the `registry` section; on the embedded engine, use `covey registry restore` or `force`"
        raise Refused(f"{node_file} does not select the etcd engine", hint)
    section = config.registry.model_dump(mode="json")
    wanted = which or settings().cluster or (config.cluster and config.cluster.name)
    stored = read_stored(section, choose_cluster(stored_clusters(section), wanted), timestamp())
    host, plan = _plan_recovery(config, stored, number, dry_run=check)
    data = _plan_summary(plan, config, node_file) | {"hold": hold}
    if check:
        return print_local_result(data, lambda data: [*_render_plan(data), "nothing was changed"])
    confirm(f"{_describe_restore(data)} Adopt it here?", yes)
    writes = safeguard_store(stored.store, _new_hold(hold))
    commit = partial(restore_backup.adopt, section=section, stored=stored)
    plan = _apply_recovery(config, stored, host, plan, writes, commit)
    return _print_recovery(data, config, host, plan)


def _load_node_file(node_file: str) -> Any:
    from covey.cli.config.commands import load_or_fail

    if node_file == "-":
        raise UsageError("--node needs a file, not standard input")
    config = load_or_fail(node_file)
    settings().refuse_other_state(node_file, config.node.state_dir)
    return config


def _plan_recovery(config: Any, backup: Any, number: int | None, dry_run: bool) -> tuple[Any, Any]:
    """Return this host's identity, and the plan that makes it the only registry server."""
    from covey.components.dcm.identity.sources import installed_sources
    from covey.components.dcm.recovery import restore_backup
    from covey.plugins.manager import PluginManager

    host = restore_backup.read_host_identity(
        config, config.node.state_dir, installed_sources(PluginManager()), dry_run=dry_run, backup=backup
    )
    plan = restore_backup.plan_restore(backup, host, number)
    if config.is_standalone and (count := len(plan.replica.nodes.nodes)) > 1:
        raise Refused(
            f"the backup has {count} nodes, but a node with `servers: [localhost]` and no secret admits no other",
            "write this host's name or address in `cluster.servers`, and name a secret file in `cluster.secret`",
        )
    return host, plan


def _check_old_servers(config: Any, host: Any, plan: Any, *, force: bool, dry_run: bool) -> None:
    """Raise Refused if an old registry server answers, unless it has left the cluster. Warn about the silent ones.

    With `force` or `dry_run`, the refusal is only a warning.
    """
    import asyncio

    from covey.components.dcm.recovery.old_servers import probe_old_servers

    servers = asyncio.run(probe_old_servers(config, host, plan))
    danger = "two clusters, and each may run the same failover services"
    if survivors := _describe_surviving_servers(plan.replica.cluster.name, servers):
        message = f"{survivors}. A restore would lose the writes since the backup, or make {danger}"
        if force:
            print_warning(message)
        elif dry_run:
            print_warning(f"{message}. Without --check, the restore would be refused")
        else:
            raise Refused(message, SURVIVING_SERVER_HINT)
    if unknown := "; ".join(f"{server.name} {server.reason}" for server in servers if server.state == "unknown"):
        print_warning(
            f"it is unknown whether old registry servers still run: {unknown}. Make sure that they stay stopped, or "
            f"there will be {danger}"
        )


def _describe_surviving_servers(cluster_name: str, servers: Sequence[OldServer]) -> str:
    """Name the old servers whose daemons may still have the cluster's data, or return "" if there are none."""
    clauses = []
    if running := ", ".join(sorted(server.name for server in servers if server.state == "running")):
        clauses.append(f"{cluster_name} is still running on {running}")
    if inactive := ", ".join(sorted(server.name for server in servers if server.state == "inactive")):
        clauses.append(f"{cluster_name} still has its data on {inactive}, where covey runs but is not online")
    clauses += [
        f"{server.name} accepts connections on its peer port, but {server.reason}"
        for server in servers
        if server.state == "listening"
    ]
    return "; ".join(clauses)


def _print_next_steps(config: Any, node_file: str, host: Any, plan: Any) -> None:
    """Say how to start this node and, if the others do not know its key, how to bring them back."""
    print_note(f"next: covey node start {shlex.quote(node_file)}, or start its systemd unit")
    if len(plan.replica.nodes.nodes) > 1 and (plan.replaces is None or plan.replaces.key != host.key):
        enrols = config.cluster and config.cluster.enrol
        print_note("then start the other nodes, which do not know this host's key")
        if enrols:
            print_note("a node that the backup lists rejoins by itself, even if it still has its state directory")
            print_note("a former server that kept its state directory then needs `covey registry define-server NODE`")
        condition = "stays out of this cluster" if enrols else "still has a state directory"
        print_note(
            f"if any {condition}: run `covey node offline --wait` on all of those, and then "
            f"`covey node forget {plan.replica.cluster.name}` on each"
        )
        print_note("they then enrol by themselves" if enrols else "finally, define them again with `covey node define`")


def _apply_recovery(
    config: Any, backup: Any, host: Any, plan: Any, writes: Sequence[Operation], commit: Callable[[Any, Any], None]
) -> Any:
    """Plan again with `writes`, commit that plan and return it. Its generation depends on the time."""
    from covey.components.dcm.recovery import restore_backup
    from covey.components.dcm.recovery.stopped_node import lock_stopped_node

    with lock_stopped_node(config.node.state_dir) as stopped_node:
        if host.key == restore_backup.NOT_GENERATED:
            host = restore_backup.with_generated_key(host, config)
        plan = restore_backup.plan_restore(backup, host, plan.replica.node.number, writes)
        commit(stopped_node, plan)
    return plan


def _print_recovery(data: dict[str, Any], config: Any, host: Any, plan: Any) -> int:
    exit_code = print_local_result(data | _plan_summary(plan, config, data["node_file"]), _render_plan)
    _print_next_steps(config, data["node_file"], host, plan)
    _print_hold(data["hold"])
    return exit_code


def _plan_summary(plan: Any, config: Any, node_file: str) -> dict[str, Any]:
    from covey.components.registry.administration import etcd_root

    replica = plan.replica
    new = plan.copy.store
    root = etcd_root(config.registry.model_dump(mode="json"), replica.cluster.id)
    return {
        "node_file": node_file,
        "state": str(config.node.state_dir),
        "cluster": {"name": replica.cluster.name, "id": replica.cluster.id},
        "taken_at": plan.label.taken_at,
        "keys": plan.label.keys,
        "before": list(plan.label.incarnation),
        "incarnation": [new.generation, new.epoch, new.index],
        "node": {"number": replica.node.number, "name": replica.node.name},
        "replaces": plan.replaces.name if plan.replaces else None,
        "others": [number for number in replica.nodes.nodes if number != replica.node.number],
        "other_names": [node.name for node in replica.nodes.nodes.values() if node != replica.node],
    } | ({"etcd_prefix": root} if root else {})


def _describe_restore(data: dict[str, Any]) -> str:
    replacing = f" in place of {data['replaces']}" if data["replaces"] not in (None, data["node"]["name"]) else ""
    return (
        f"{data['node']['name']} becomes node {data['node']['number']}{replacing} and the only registry server of "
        f"{_format_cluster(data['cluster'])}, as it was at {data['taken_at']}."
    )


def _render_plan(data: dict[str, Any]) -> list[Block]:
    others = ", ".join(data["other_names"]) or "none"
    location = f"etcd under {data['etcd_prefix']}" if "etcd_prefix" in data else data["state"]
    lines: list[Block] = [
        _describe_restore(data),
        f"{data['keys']} keys in {location}; other nodes that stay defined: {others}",
    ]
    if data["others"] and "file" in data:
        lines.append("any of them that was undefined after the backup is trusted again, until `covey node undefine`")
    return lines


@standalone_command(
    "force", examples=["covey --state /var/lib/covey registry force", "covey registry force ./n1 ./n2 --check"]
)
@click.argument("state_dirs", metavar="[STATE_DIR]…", nargs=-1, type=click.Path(path_type=Path))
@click.option("--check", is_flag=True, help="Inspect the replicas and only print the plan.")
@click.option("--force", "despite_servers", is_flag=True, help="Recover even if another registry server seems to run.")
@hold_option
@yes_option
def force(state_dirs: tuple[Path, ...], check: bool, despite_servers: bool, hold: bool, yes: bool) -> int:
    """Force recovery of the registry after permanent loss of quorum.

    Writes held only by the lost servers are discarded, even if they were acknowledged. Never use this while a majority
    of the servers can still be recovered.

    Stop the daemons of all remaining servers first: the command is refused while one accepts connections. STATE_DIR
    defaults to --state; you can also pass directories copied from other servers. The node with the newest intact
    replica becomes the only server of a new registry generation. Replicas of the old generation are permanently
    rejected. The cluster is then held: see `covey cluster resume`.
    """
    from covey.components.dcm.recovery import force_quorum
    from covey.components.dcm.recovery.stopped_node import lock_stopped_node

    directories = list(state_dirs) or [settings().state_directory]
    for directory in directories:
        if not (directory / "dcm" / "configuration" / "clusters.json").exists():
            raise InvalidFile(f"{directory} is not a node's state directory", "pass a directory such as /var/lib/covey")
        force_quorum.check_engine(directory, settings().cluster)  # Do this before asking to stop the node.
    with ExitStack() as stack:
        survey = force_quorum.survey_replicas(
            [stack.enter_context(lock_stopped_node(directory)) for directory in directories], settings().cluster
        )
        data = survey.to_dict() | {"hold": hold}
        _check_running_servers(survey, only_warn=check or despite_servers)
        if check:
            return print_local_result(data, _render_survey)
        if not yes:
            print_result(Envelope(command_schema()), data, _render_survey(data), Settings())
            _confirm_by_name(survey.cluster.name)
            _check_running_servers(survey, only_warn=despite_servers)  # One may have started during the prompt.
        after = force_quorum.force_quorum(survey, _new_hold(hold))
    data |= {"incarnation": list(after)}
    exit_code = print_local_result(
        data, _render_forced if not yes else lambda data: [*_render_survey(data), *_render_forced(data)]
    )
    _print_hold(hold)
    return exit_code


def _check_running_servers(survey: Any, *, only_warn: bool) -> None:
    """Raise Refused if another server seems to run, because it may have newer writes, or even the quorum."""
    import asyncio

    from covey.components.dcm.recovery.old_servers import find_listening

    listening = ", ".join(asyncio.run(find_listening(survey.other_servers())))
    if not listening:
        return
    message = (
        f"covey seems to be running on {listening}, where the peer port accepts connections. If those replicas are "
        "intact, forcing may discard writes that can still be saved"
    )
    if not only_warn:
        raise Refused(message, RUNNING_SERVER_HINT)
    print_warning(message)


def _confirm_by_name(name: str) -> None:
    if not sys.stdin.isatty():
        confirm("This discards writes held only by the lost servers.", yes=False)
    entered = click.prompt("Type the cluster name to confirm", default="", show_default=False, err=True)
    if entered != name:
        raise Refused(f"{entered!r} does not match the cluster name {name!r}", "nothing was changed")


def _render_survey(data: dict[str, Any]) -> list[Block]:
    rows = [
        (
            replica["number"],
            "intact" if replica["sound"] else "damaged",
            _format_incarnation(replica["incarnation"]),
            replica["committed"],
            replica["revision"],
            replica["state"],
        )
        for replica in data["copies"]
    ]
    blocks: list[Block] = [Table(("node", "replica", "incarnation", "committed", "revision", "state directory"), rows)]
    for replica in data["copies"]:
        blocks += [
            f"damaged: {damage['path']} at byte {damage['position']}: {damage['reason']}"
            for damage in replica["damaged"]
        ]
        if replica["aside"]:
            blocks.append(
                f"node {replica['number']}: {replica['path']} was quarantined, and its replacement is missing"
            )
    chosen = next(replica for replica in data["copies"] if replica["state"] == data["state"])
    _, _, last = chosen["incarnation"]
    blocks += [
        "",
        f"node {data['best']} has the best replica; it ends at entry {last}, revision {chosen['revision']}",
    ]
    if data["doubtful"]:
        first, last = data["doubtful"]
        blocks.append(
            f"kept, but not known to be committed: entries {first} to {last}, with {data['unsure']} user "
            "transactions; some may never have been acknowledged"
        )
    if data["missing"]:
        numbers = ", ".join(map(str, data["missing"]))
        blocks.append(f"lost: any entries after {last} that exist only on registry servers {numbers}")
    intact = len(data["servers"]) - len(data["missing"])
    if intact > len(data["servers"]) // 2:
        blocks.append(
            f"{intact} of {len(data['servers'])} replicas are intact, which is a majority; forced recovery is "
            "unnecessary if those nodes can start and reach each other"
        )
    return blocks


def _render_forced(data: dict[str, Any]) -> list[Block]:
    return [
        f"node {data['best']} is the only registry server now, incarnation {_format_incarnation(data['incarnation'])}",
        f"next: start the node on {data['state']} before starting any other server",
    ]


@standalone_command("accept-rollback", examples=["covey registry accept-rollback"])
@hold_option
@yes_option
def accept_rollback(hold: bool, yes: bool) -> int:
    """Continue after etcd was restored from an older snapshot.

    The registry stops when etcd no longer has writes that were acknowledged. This command gives those writes up and
    starts a new registry generation, in which revisions and fencing tokens are higher than all earlier ones. Run it on
    one registry server. The cluster is then held: see `covey cluster resume`.
    """
    confirm("This gives up every write that was made after the etcd snapshot.", yes)

    async def request(session: Session) -> RollbackResult:
        return await session.registry().accept_rollback(hold=_new_hold(hold))

    def render(result: RollbackResult) -> list[Block]:
        return [f"the registry continues in generation {result.generation}, from revision {result.revision}"]

    exit_code = run_query(request, render, timeout=30)
    _print_hold(hold)
    return exit_code


COMMANDS = [backup, restore, adopt, force, accept_rollback]
