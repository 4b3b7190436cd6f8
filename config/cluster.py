"""The node file's `cluster:` section, and the defaults that make it a complete node file."""

import ipaddress
import os
import re
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple, Self

from covey.errors import SecretFileError
from pydantic import AfterValidator, Field, model_validator

from .cluster_secret import read_secrets
from .fields.field_types import Name, ResolvedPath, resolve_path
from .fields.setting_marks import PUBLIC
from .fields.strict_model import StrictModel
from .host_port import join_host_port, split_host_port
from .loading.error_messages import as_yaml, validation_error
from .loading.findings import Problem, quoted
from .loading.fixes import Repair
from .secrets.file_modes import source_of
from .state_location import SYSTEM_STATE_DIR, USER_STATE_DIR, default_state_dir

DEFAULT_PORT = 7400
GENERATED_KEY = "node.key"
"""The key file in the state directory of a node without `security.key`."""

ENROLMENT_RECORD = "dcm/configuration/enrolment.json"
"""The file in the state directory that exists once the node has found its cluster."""

GENERATED_IDENTITY = "dcm/identity.json"
"""The file in the state directory that exists once the node has generated its host id."""

MAX_SERVERS = 5

GROWTH_HINT = (
    "to let the cluster grow, write this host's name or address in `cluster.servers`, run `covey cluster secret new "
    "cluster.secret`, add `secret: {file: cluster.secret}` to that section, and run `covey reload`"
)

_HOST_NAME = re.compile(r"(?![0-9.]+\Z)(?=.{1,254}\Z)(?:[a-z0-9_][a-z0-9_-]{0,62}(?:\.|\Z))+")


class Server(NamedTuple):
    """An entry of `cluster.servers`: a lower-case host name or a normalized IP address, and its peer port."""

    host: str
    port: int

    def __str__(self) -> str:
        return join_host_port(self.host, self.port)


def parse_server(text: str, default_port: int) -> Server:
    """Parse `HOST`, `HOST:PORT`, an IPv6 address or `[ADDRESS]:PORT`. Raises ValueError."""
    try:
        host, port = split_host_port(text.lower(), default_port)
    except ValueError:
        raise ValueError(f"{quoted(text)} is not a host name or an IP address, with an optional port") from None
    if not 1 <= port <= 65534:
        raise ValueError(f"the port of {quoted(text)} must be 1 to 65534")
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        if not _HOST_NAME.fullmatch(host):
            raise ValueError(f"{quoted(text)} is not a host name or an IP address") from None
        return Server(host, port)
    if address.is_unspecified or address.is_multicast:
        raise ValueError(f"{quoted(text)} is not a unicast address")
    return Server(str(address), port)


def _validate_server(text: str) -> str:
    try:
        parse_server(text, DEFAULT_PORT)
    except ValueError as error:
        hint = 'write HOST or HOST:PORT without a prefix length; an IPv6 address with a port is "[fd00::1]:7400"'
        raise validation_error("bad_value", str(error), hint) from None
    return text


def _reject_cluster_id(name: str) -> str:
    if re.fullmatch("[0-9a-fA-F]{32}", name):
        raise validation_error("bad_name", f"{quoted(name)} looks like a cluster id", "use anything but 32 hex digits")
    return name


class SecretFile(StrictModel):
    """Location of the cluster's shared secret."""

    @model_validator(mode="before")
    @classmethod
    def _reject_inline_secret(cls, value: Any) -> Any:
        if isinstance(value, str):  # The message must not quote the value, which may be the secret itself.
            hint = "create one with `covey cluster secret new cluster.secret`, and write {file: cluster.secret}"
            raise validation_error("wrong_type", "the secret must be stored in a separate file", hint)
        return value

    file: Annotated[ResolvedPath, PUBLIC] = Field(
        description="Path relative to this file. Mode 0600, or 0440 for the daemon's group.",
        examples=["cluster.secret"],
    )


class ClusterSection(StrictModel):
    """The cluster that this node bootstraps or enrols in.

    With `servers: [localhost]` and no secret, the node is standalone: it forms a cluster at once and admits nobody.
    """

    name: Annotated[Name, AfterValidator(_reject_cluster_id), PUBLIC] = Field(
        description="Cluster name, with the same rules as a node name. No default.", examples=["prod"]
    )
    servers: Annotated[tuple[Annotated[str, AfterValidator(_validate_server)], ...], PUBLIC] = Field(
        min_length=1,
        max_length=MAX_SERVERS,
        description="The registry servers: one to five host names or addresses, with :PORT if it differs from this "
        "node's. Use the same list on every node. [localhost] without a secret is a cluster of this host alone. No "
        "default.",
        examples=[["db1", "db2", "db3"]],
    )
    secret: SecretFile | None = Field(
        default=None,
        description="The shared secret, created by `covey cluster secret new`. Required unless `servers: [localhost]` "
        "or `enrol: false`. No default.",
        examples=[{"file": "cluster.secret"}],
    )
    enrol: bool = Field(
        default=True,
        description="Whether this node enrols with the secret and admits others that know it. Join tokens work either "
        "way. Default true.",
    )

    @model_validator(mode="after")
    def _require_secret_for_enrolment(self) -> Self:
        if self.enrol and self.secret is None and not self.is_standalone:
            hint = "run `covey cluster secret new cluster.secret`, and add secret: {file: cluster.secret}"
            if len(self.servers) == 1:
                hint += "\nor write servers: [localhost], for a cluster of this host alone"
            repair = Repair(f"secret: {as_yaml({'file': 'cluster.secret'})}", how="add")
            raise validation_error("config.missing", "'cluster' has no 'secret'", hint, at_key=True, repair=repair)
        return self

    @property
    def is_standalone(self) -> bool:
        """Whether the node forms a cluster by itself and admits no other node."""
        return _is_standalone({"servers": list(self.servers), "secret": self.secret, "enrol": self.enrol})

    def endpoints(self, default_port: int) -> tuple[Server, ...]:
        """Return the servers in file order. `default_port` is this node's."""
        return tuple(parse_server(entry, default_port) for entry in self.servers)


def _is_standalone(section: Any) -> bool:
    """Return whether a `cluster:` section, of any shape, lists only localhost and has no secret."""
    if not isinstance(section, dict) or section.get("secret") is not None or section.get("enrol") is False:
        return False
    servers = section.get("servers")
    return isinstance(servers, list) and [str(entry).lower() for entry in servers] == ["localhost"]


def default_node_name() -> str:
    """Derive a valid node name from the short host name."""
    short = re.sub(r"[^A-Za-z0-9_.-]", "", socket.gethostname().partition(".")[0])[:63].lstrip(".-")
    return short if short and not short.isdecimal() else f"n{short}"


def with_cluster_defaults(data: Any, directory: Path) -> Any:
    """Add the settings that a node file in `directory` may omit if it has a `cluster:` section."""
    if not isinstance(data, dict) or data.get("cluster") is None:
        return data
    node, security = data.get("node", {}), data.get("security", {})
    if isinstance(node, dict):
        node = {"name": default_node_name(), "adapters": "auto", "state_dir": _choose_state_dir(data), **node}
        data = {**data, "node": node}
        if _generates_identity(data, directory):
            node = {"identity": "generated", **node}
    if isinstance(security, dict) and security.get("mode") != "open":
        security = {"key": {"file": generated_key_path(data)}, **security}
    return {**data, "node": node, "security": security}


def _choose_state_dir(data: Mapping[str, Any]) -> str:
    """Return the default state directory. Only a standalone node creates the user's, and keeps it when it grows.

    Any other node that cannot create the system's directory must fail, since it may be a container without its volume.
    """
    has_user_dir = os.path.lexists(resolve_path(USER_STATE_DIR, Path("/")))
    return default_state_dir() if has_user_dir or _is_standalone(data["cluster"]) else SYSTEM_STATE_DIR


def _generates_identity(data: Mapping[str, Any], directory: Path) -> bool:
    """Return whether the host id is generated by default, as for a node that began as a standalone one.

    A container has no machine id of its own. An edit of the `cluster:` section must not change an existing node's id.
    """

    def is_stored(name: str) -> bool:
        return os.path.lexists(resolve_path(_state_path(data, name), directory))

    return is_stored(GENERATED_IDENTITY) or (_is_standalone(data["cluster"]) and not is_stored(ENROLMENT_RECORD))


def generated_key_path(data: Mapping[str, Any]) -> str:
    """Return the path of the generated key, as the node file would write it."""
    return _state_path(data, GENERATED_KEY)


def _state_path(data: Mapping[str, Any], name: str) -> str:
    node = data.get("node")
    state_dir = node.get("state_dir") if isinstance(node, dict) else None
    # An invalid state_dir has its own finding, so the default takes its place here.
    usable = isinstance(state_dir, str) and state_dir and "\0" not in state_dir
    return os.path.join(str(state_dir) if usable else SYSTEM_STATE_DIR, name)  # noqa: PTH118


def cluster_problems(data: Any, context: Mapping[str, Any]) -> Iterator[Problem]:
    """Check a node file's `cluster:` section, of any shape.

    Like the key file, the secret is read only for a host check. A node that has enrolled can start without it.
    """
    section = data.get("cluster") if isinstance(data, dict) else None
    if not isinstance(section, dict):
        return
    yield from _duplicate_servers(section.get("servers"))
    secret = section.get("secret")
    file = secret.get("file") if isinstance(secret, dict) else None
    if context.get("check_key") is None or section.get("enrol") is False:
        return
    if isinstance(file, str) and file and "\0" not in file:
        path, directory = ("cluster", "secret", "file"), context.get("folder", Path.cwd())
        try:
            with source_of(resolve_path(file, directory)) as source:
                if source is not None:
                    read_secrets(source)
        except SecretFileError as error:
            if os.path.lexists(resolve_path(_state_path(data, ENROLMENT_RECORD), directory)):
                message = f"{error.message}; this node can run without it, but cannot enrol or admit other nodes"
                yield Problem(path, error.code, message, error.hint, "warning")
            else:
                yield Problem(path, error.code, error.message, error.hint)


def _duplicate_servers(servers: Any) -> Iterator[Problem]:
    first_index: dict[str, int] = {}
    for index, entry in enumerate(servers if isinstance(servers, list) else ()):
        try:
            host = parse_server(str(entry), DEFAULT_PORT).host
        except ValueError:
            continue
        if first_index.setdefault(host, index) != index:
            message = f"{host} is listed twice, as items {first_index[host] + 1} and {index + 1}"
            hint = "each node needs its own address; on one host, use 127.1.0.1, 127.1.0.2 and so on"
            yield Problem(("cluster", "servers", index), "duplicate_address", message, hint)
