"""Finds the bus socket of a state directory."""

import os
import socket as sockets
from pathlib import Path

from covey.bus.transport.free_descriptors import require_descriptors
from covey.config.state_location import default_state_dir
from covey.errors import NoDaemon, not_run


def resolve_state(state: str | os.PathLike[str] | None) -> Path:
    """Return this state directory, or the default one. A leading `~` is the home directory, as in a node file."""
    written = state or os.environ.get("COVEY_STATE") or default_state_dir()
    return Path(os.path.expanduser(written))  # noqa: PTH111 (Path raises for unknown users)


def endpoint_of(state: str | os.PathLike[str] | None) -> str:
    """Return the bus endpoint of a state directory, whether or not anything listens on it."""
    return f"ipc://{_socket_path(state)}"


def _socket_path(state: str | os.PathLike[str] | None) -> Path:
    return resolve_state(state).absolute() / "run" / "bus.sock"


def find_endpoint(state: str | os.PathLike[str] | None) -> str:
    """Return the bus endpoint of a state directory; raises NoDaemon if nothing listens on it."""
    path = _socket_path(state)
    run_directory = path.parent
    hint = (
        "start it with `covey node start FILE`, a lab with `covey lab up`; or name another state directory: --state or "
        "COVEY_STATE, such as covey-lab/n1 for a lab"
    )
    require_descriptors(1)
    with sockets.socket(sockets.AF_UNIX) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
        except BlockingIOError:
            pass  # A broker is listening, but its backlog is full.
        except PermissionError:
            hint = "have the owner run `chmod o+x` on it and on its parent directories"
            message = f"the state directory {run_directory.parent} is not accessible to this user"
            raise not_run(NoDaemon(message, hint)) from None
        except OSError as error:
            reason = error.strerror or str(error)
            nested_sockets = sorted(run_directory.parent.glob("*/run/bus.sock"))
            if nested_sockets:
                hint = f"a subdirectory is a node's state directory: --state {nested_sockets[0].parents[1]}"
            raise not_run(NoDaemon(f"no daemon is listening on {path}: {reason}", hint)) from None
    return endpoint_of(state)
