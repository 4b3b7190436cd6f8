"""`covey node init`: generate a node's configuration file and key.

Existing files are never overwritten. A missing key is regenerated only if no cluster has recorded it.
"""

import os
import re
import shlex
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from covey.cli.core.output import print_note
from covey.components.system.host_addresses import own_addresses
from covey.config.fields.names import id_problem
from covey.errors import CoveyError, InvalidFile, KeyMissing, Refused, UsageError

if TYPE_CHECKING:
    from covey.config.node import NodeSection

LOOPBACK_ADAPTER = "127.1.0.1/16"
DEFAULT_PORT = 7400
FILE_NAMES = ("node.yaml", "node.yml")

_TEMPLATE = """\
# Configuration of covey node {name}. Validate it with `covey config check {file}`; list all settings with
# `covey config show {file}`. Paths are relative to this file. Durations and sizes need a unit.
node:
  name: {name}
  state_dir: {state:<20} # directory for this node's data
  identity: {identity:<21} # source of the node id: machine-id | dmi | generated | {{file: PATH}} | {{value: TEXT}}
  adapters: {adapters:<21} # ADDRESS/PREFIX, subnets, interfaces or host names; or auto
  port: {port:<25} # cluster port; the next port accepts join requests
security:
{security}
  roles: {{admin: [root]}}          # local users and groups; all others see only status
isolation: process                # process: one per component; inline: one per node, for small hosts
liveness: {{interval: 1s}}          # heartbeat interval
# cluster:                        # form or join a cluster at start, without join tokens
#   name: prod
#   servers: [db1, db2, db3]      # the registry servers, the same on every node
#   secret: {{file: cluster.secret}} # create it with `covey cluster secret new`, and copy it to every node
# controllers:                    # resource controller settings; see `covey plugin ls`
#   filesystem: {{poll: 30s}}
#   exec: {{enabled: false}}
"""

_CURVE = """\
  mode: curve                     # curve: encrypt traffic between nodes; open: no encryption, loopback only
  key: {{file: {key}}}
  # This private key identifies the node. Keep it safe and do not use it on another host."""

_OPEN = """\
  mode: open                      # open: no encryption, loopback only; curve: encrypt traffic between nodes"""


def paths(target: Path) -> tuple[Path, Path]:
    """Return the configuration and key paths; `target` is the YAML file or its directory."""
    file = target if target.suffix in (".yaml", ".yml") else target / FILE_NAMES[0]
    return file, file.with_suffix(".key")


def write(
    target: Path, *, name: str | None, adapters: Sequence[str], port: int, state: str | None, curve: bool
) -> dict[str, Any]:
    """Write the files and return `{file, key_file, key, adapters, written}`.

    Repeating the call changes nothing, except to regenerate a missing key. Raises Refused if the existing configuration
    is invalid or differs from the arguments, or if only the key exists.
    """
    from covey.bus.transport.keys import make_keys
    from covey.config.cluster import default_node_name

    file, key = paths(target)
    if file.is_file():
        return _check_existing(file, name, adapters, port, curve, state)
    for path in (file, key):
        if path.exists() or path.is_symlink():
            raise Refused(f"{path} exists", "nothing was written; move it or choose another path")
    chosen = list(adapters) or (list(own_addresses()) if curve else [])
    if not chosen:
        chosen = [LOOPBACK_ADAPTER]
        if curve:
            print_note(f"found no address that other hosts can reach; using {LOOPBACK_ADAPTER}")
    text = _TEMPLATE.format(
        name=_quote_if_needed(name or default_node_name()),
        file=file.name,
        state=_quote_if_needed(state or "./state"),
        identity="machine-id" if _has_machine_id() else "generated",
        adapters="auto" if chosen == ["auto"] else f"[{', '.join(map(_quote_if_needed, chosen))}]",
        port=port,
        security=_CURVE.format(key=_quote_if_needed(key.name)) if curve else _OPEN,
    )
    _validate_generated(file, text)
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("x") as stream:
            stream.write(text)
    except OSError as error:
        if not isinstance(error, FileExistsError):
            with suppress(OSError):  # A partial file would block the next attempt.
                file.unlink(missing_ok=True)
        raise CoveyError(f"cannot write {file}: {error.strerror}") from None
    try:
        public = make_keys(key).public if curve else ""
    except BaseException:
        file.unlink(missing_ok=True)
        raise
    return _result(file, key if curve else None, public, chosen, written=True)


def _validate_generated(file: Path, text: str) -> None:
    """Raise UsageError if the generated configuration is invalid."""
    from covey.config.loading.loader import read_bytes
    from covey.config.node import NodeConfig, cross_field_problems

    context = {"folder": file.absolute().parent}
    _, findings = read_bytes(text.encode(), NodeConfig, file=str(file), context=context, check=cross_field_problems)
    if findings:
        raise UsageError(findings[0].message, findings[0].hint.partition("\n")[0])


def _check_existing(
    file: Path, name: str | None, adapters: Sequence[str], port: int, curve: bool, state: str | None
) -> dict[str, Any]:
    """Describe an existing configuration; raises Refused unless it matches the arguments."""
    from covey.bus.transport.keys import key_file_problem, load_keys
    from covey.config.node import load_node

    def check_key(path: Path) -> CoveyError | None:
        problem = key_file_problem(path)
        return None if isinstance(problem, KeyMissing) else problem

    hint = "nothing was written; edit the file, move it or choose another path"
    try:
        config = load_node(file, check_key=check_key)
    except InvalidFile:
        check = f"`covey config check {shlex.quote(str(file))}`"
        raise Refused(f"{file} exists and is invalid", f"{check} lists the errors; {hint}") from None
    node = config.node
    chosen: list[str] = [node.adapters] if node.adapters == "auto" else list(node.adapters)
    for setting, requested, actual in (
        ("name", name, node.name),
        ("adapters", sorted(adapters), sorted(chosen)),
        ("port", port if port != DEFAULT_PORT else None, node.port),
        ("mode", "curve" if curve else "open", config.security.mode),
        ("state directory", state and str(Path(os.path.normpath(file.absolute().parent / state))), str(node.state_dir)),
    ):
        if requested and requested != actual:
            raise Refused(f"{file} exists, and its {setting} is {actual}, not {requested}", hint)
    key = config.security.key.file if curve and config.security.key else None
    key_missing = key is not None and not key.exists()
    if key is not None and key_missing:
        _regenerate_key(file, key, node)
    return _result(file, key, load_keys(key).public if key else "", chosen, written=key_missing)


def _regenerate_key(file: Path, key: Path, node: NodeSection) -> None:
    """Regenerate a missing key; raises KeyMissing if a cluster has recorded the old one."""
    from covey.bus.transport.keys import make_keys
    from covey.components.dcm.recovery.stopped_node import lock_stopped_node
    from covey.components.dcm.storage.layout import Layout
    from covey.components.dcm.storage.store import Store

    layout = Layout(node.state_dir)
    stored = Store(layout).clusters()
    names = {entry.name for entry in stored.clusters.values()} | {
        entry.cluster.name for entry in stored.pending.values()
    }
    if names:
        clusters, state = ", ".join(sorted(names)), str(layout.state_dir)
        raise KeyMissing(
            f"{key} is missing, and cluster {clusters} identifies this node by that key",
            f"restore the file. If you cannot, run `covey node undefine {node.name} --yes` on another node of "
            f"{clusters}. Then stop this node, run `{shlex.join(['mv', state, f'{state}.old'])}` and `covey node init "
            f"{shlex.quote(str(file))}`, and define it again",
        )
    # A running daemon still has the old key and could be defined with it.
    with lock_stopped_node(layout.state_dir) if layout.lock.exists() else nullcontext():
        make_keys(key)
    print_note(f"{key} was missing; generated a new key because this node is not in a cluster yet")


def _result(file: Path, key: Path | None, public: str, adapters: list[str], *, written: bool) -> dict[str, Any]:
    name = str(key) if key else None
    return {"file": str(file), "key_file": name, "key": public or None, "adapters": adapters, "written": written}


def _quote_if_needed(text: str) -> str:
    """Return a YAML scalar that is read as this text, even if it looks like a number or a keyword."""
    import json

    is_word = re.fullmatch(r"[A-Za-z_/][A-Za-z0-9_./-]*", text) and text.lower() not in ("true", "false", "null")
    is_path_or_address = re.fullmatch(r"[A-Za-z0-9_.-]+/[A-Za-z0-9_./-]*", text)
    return text if is_word or is_path_or_address else json.dumps(text)


def _has_machine_id() -> bool:
    """Container images often have an empty /etc/machine-id."""
    try:
        return id_problem(Path("/etc/machine-id").read_text(encoding="ascii").strip()) is None
    except OSError, UnicodeDecodeError:
        return False
