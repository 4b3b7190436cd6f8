"""The controller's options, and the Redis configuration that follows from them."""

from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated

import covey
from pydantic import AfterValidator, BaseModel, ByteSize, Field, IPvAnyAddress


def _require_absolute(path: Path) -> Path:
    if not path.is_absolute():
        raise ValueError(f"{path} is not an absolute path")
    return path


AbsolutePath = Annotated[Path, AfterValidator(_require_absolute)]
ServerName = Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9_-]{0,31}$")]


class ServerOptions(BaseModel, extra="forbid"):
    """One server. The README describes the fields."""

    directory: AbsolutePath
    password: covey.Secret
    port: int = Field(default=6379, ge=1, le=65535)
    bind: list[IPvAnyAddress] = Field(default=[IPv4Address("127.0.0.1")], min_length=1)
    max_memory: ByteSize = ByteSize(0)
    settings: list[str] = []

    @property
    def append_only(self) -> bool:
        """Whether `settings` turn on the append-only log."""
        lines = [line.lower().split() for line in "\n".join(self.settings).splitlines()]
        values = [words[-1].strip("\"'") for words in lines if words[:1] == ["appendonly"]]
        return values[-1:] == ["yes"]


class RedisOptions(BaseModel, extra="forbid"):
    """`controllers.redis.options` in the cluster file or the node file."""

    servers: dict[ServerName, ServerOptions] = {}
    program: str = "redis-server"
    user: str = "redis"
    runtime_directory: AbsolutePath = Path("/run/covey-redis")


def render_configuration(options: ServerOptions, socket: Path, pid_file: Path, settings: list[str]) -> str:
    """Return a redis.conf. The last line for a directive wins, so `settings` cannot undo what the controller needs."""
    lines = [
        "loglevel warning",
        *options.settings,
        "daemonize no",
        "supervised no",
        f"dir {_quote(str(options.directory))}",
        f"bind {' '.join(map(str, options.bind))}",
        f"port {options.port}",
        f"unixsocket {_quote(str(socket))}",
        f"requirepass {_quote(options.password.get_secret_value())}",
        f"pidfile {_quote(str(pid_file))}",
        *settings,
    ]
    return "\n".join(lines) + "\n"


def _quote(text: str) -> str:
    """Return text as one argument of a directive."""
    escaped = (chr(byte) if 32 <= byte < 127 and byte not in b'"\\' else f"\\x{byte:02x}" for byte in text.encode())
    return f'"{"".join(escaped)}"'
