"""Lets a command judge a node file as its daemon would, which may run as another user and with systemd's variables."""

import grp
import os
import pwd
import shlex
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from covey.cli.core.output import print_note
from covey.config.node import load_node
from covey.config.secrets.file_modes import Credentials, DaemonUser, checking_for
from covey.errors import CoveyError

UNIT_DIRECTORIES = tuple(Path(root, "systemd/system") for root in ("/etc", "/run", "/usr/lib", "/lib"))

Directives = dict[str, list[str]]


@contextmanager
def as_daemon(file: str, unit: Path | None = None) -> Iterator[None]:
    """Check files for the user, and expand the variables, of the systemd unit that starts a node file.

    Without a unit, root checks for the owner of the node's state. The process keeps its own privileges.
    """
    if unit is None or not (unit.exists() or unit.with_name(f"{unit.name}.d").exists()):
        unit = _find_unit(Path(file))
    directives = _read_unit(unit) if unit else {}
    directory = Path("/run/credentials") / (unit.name if unit else "covey.service")
    added = {name: value for name, value in _variables(directives, directory).items() if name not in os.environ}
    sources = dict(entry.split(":", 1) for entry in directives.get("LoadCredential", ()) if ":/" in entry)
    credentials = Credentials(directory, {name: Path(source) for name, source in sources.items()})
    os.environ.update(added)
    try:
        with checking_for(None, credentials):
            user = None if os.geteuid() else _unit_user(directives, unit) if unit else _state_owner(file)
        with checking_for(user, credentials) as unchecked:
            yield
        for name in sorted(unchecked):
            print_note(
                f"the credential {name} was not checked: found no `LoadCredential={name}:PATH` with a readable PATH"
            )
    finally:
        for name in added:
            del os.environ[name]


def _find_unit(file: Path) -> Path | None:
    """Return the unit that runs `node start` with this file."""
    for unit in (unit for directory in UNIT_DIRECTORIES for unit in sorted(directory.glob("*.service"))):
        with suppress(OSError, ValueError):
            started = node_file_of(unit) if "node start" in unit.read_text(encoding="utf-8") else None
            if started and started.resolve() == file.resolve():
                return unit
    return None


def node_file_of(unit: Path) -> Path | None:
    """Return the first absolute path that a unit passes to `node start`."""
    with suppress(ValueError):
        words = [word for line in _read_unit(unit).get("ExecStart", ()) for word in shlex.split(line)]
        for word in words[words.index("start") :]:
            if word.startswith("/"):
                return Path(word.replace("%%", "%").replace("$$", "$"))
    return None


def _read_unit(unit: Path) -> Directives:
    """Return the values of each directive in a unit and its drop-ins. An empty value resets the earlier ones."""
    directories = [*reversed(UNIT_DIRECTORIES), unit.parent]
    drop_ins = {path.name: path for each in directories for path in (each / f"{unit.name}.d").glob("*.conf")}
    directives: Directives = {}
    for path in (unit, *(drop_ins[name] for name in sorted(drop_ins))):
        with suppress(OSError):
            for line in path.read_text(encoding="utf-8", errors="replace").replace("\\\n", " ").splitlines():
                name, equals, value = (part.strip() for part in line.partition("="))
                if equals and not name.startswith(("#", ";")):
                    directives[name] = [*directives.get(name, ()), value] if value else []
    return directives


def _variables(directives: Directives, credentials: Path) -> dict[str, str]:
    variables = {"CREDENTIALS_DIRECTORY": str(credentials)}
    if names := " ".join(directives.get("StateDirectory", ())).split():
        variables["STATE_DIRECTORY"] = ":".join(f"/var/lib/{name}" for name in names)
    for line in directives.get("Environment", ()):
        with suppress(ValueError):
            variables |= dict(word.split("=", 1) for word in shlex.split(line))
    return variables


def _unit_user(directives: Directives, unit: Path) -> DaemonUser | None:
    if not directives.get("User"):
        return None
    name = directives["User"][-1]
    groups = [*directives.get("Group", ())[-1:], *" ".join(directives.get("SupplementaryGroups", ())).split()]
    try:
        user = _user(int(name) if name.isdecimal() else pwd.getpwnam(name).pw_uid)
        gids = [int(group) if group.isdecimal() else grp.getgrnam(group).gr_gid for group in groups]
    except KeyError:
        print_note(f"{unit.name} names a user or group that does not exist; checking for root instead")
        return None
    print_note(f"checking for the user {name}, who runs {unit.name}")
    return user._replace(gids=user.gids | set(gids))


def _state_owner(file: str) -> DaemonUser | None:
    """Return the owner of the state directory or, before the first start, of the key or the secret."""
    try:
        config = load_node(file)
    except CoveyError:
        return None  # The check itself reports why.
    files = [each.file for each in (config.security.key, config.cluster and config.cluster.secret) if each]
    for path in (config.node.state_dir, *files):
        with suppress(OSError):
            if not (uid := path.stat().st_uid):
                return None
            user = _user(uid)
            print_note(f"checking for the user {user.name}, who owns {path}; a systemd unit needs User={user.name}")
            return user
    return None


def _user(uid: int) -> DaemonUser:
    try:
        entry = pwd.getpwuid(uid)
    except KeyError:
        return DaemonUser(uid, frozenset(), str(uid))
    return DaemonUser(uid, frozenset(os.getgrouplist(entry.pw_name, entry.pw_gid)), entry.pw_name)
