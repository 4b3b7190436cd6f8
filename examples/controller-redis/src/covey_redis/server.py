"""Operations on one Redis server."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

import covey
from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, RedisError, ResponseError

from .options import RedisOptions, render_configuration
from .process import ServerProcess
from .redis_types import RedisServerState

REQUEST_TIMEOUT_SECONDS = 3.0
"""Shorter than covey's deadline for a read, so that a hung server is reported as unreachable."""

CHECK_INTERVAL_SECONDS = 0.1
"""The time between checks while an action waits for the server."""


@dataclass(frozen=True)
class Status:
    """A server's state, with its response to INFO if it is running, or the error if it is unreachable.

    `replication` is that response also while the server is loading, when its statistics mean nothing.
    """

    state: RedisServerState
    info: dict[str, Any] = field(default_factory=dict)
    error: RedisError | None = None
    replication: dict[str, Any] = field(default_factory=dict)

    @property
    def databases(self) -> dict[int, dict[str, int]]:
        """The statistics of each database that holds keys."""
        return {int(name[2:]): value for name, value in self.info.items() if name[:2] == "db" and name[2:].isdigit()}

    def __str__(self) -> str:
        return f"{self.state}: {self.error}" if self.error else self.state


class Server:
    """A configured server. Requests use its Unix socket, because a floating address may lead to another node."""

    def __init__(self, name: str, options: RedisOptions) -> None:
        self.name = name
        self.options = options.servers[name]
        self._program, self._user = options.program, options.user
        self.process = ServerProcess(options.runtime_directory, name)
        self.client = self.connect(unix_socket_path=str(self.process.socket))

    def connect(self, **address: Any) -> Redis:
        """Return a client for this server, or for its instance on another node."""
        return Redis(
            password=self.options.password.get_secret_value(),
            socket_timeout=REQUEST_TIMEOUT_SECONDS,
            retry=Retry(NoBackoff(), 0),
            **address,
        )

    async def close(self) -> None:
        """Close the connections. The server keeps running."""
        await self.client.aclose()

    async def status(self) -> Status:
        """Return the current status."""
        if not self.process.exists():
            return Status("stopped")
        try:
            info = await self.client.info()
        except RedisError as error:
            return Status("unreachable", error=error) if self.process.exists() else Status("stopped")
        return Status("loading", replication=info) if info["loading"] else Status("running", info, replication=info)

    async def start(self, max_memory: int | None, settings: Sequence[str] = ()) -> None:
        """Start the server with these additional settings unless it exists, and wait until it serves requests."""
        settings = [*settings, f"maxmemory {self._limit(max_memory)}"]
        configuration = render_configuration(self.options, self.process.socket, self.process.marker, settings)
        try:
            while not self.process.exists() and not self.process.spawn(self._program, self._user, configuration):
                covey.progress("waiting for the lock on the pid file")
                await asyncio.sleep(CHECK_INTERVAL_SECONDS)
        except OSError as error:
            hint = "check the options 'program' and 'runtime_directory'"
            raise covey.Failed(f"cannot start {self.name}: {error}", hint) from None
        while (status := await self.status()).state != "running":
            if status.state == "stopped":
                raise covey.Failed(f"{self.name} exited while starting: {self.process.log_tail()}")
            if isinstance(status.error, AuthenticationError):
                raise covey.Failed(f"{self.name} is already running with another password", "stop it first")
            covey.progress("loading the data" if status.state == "loading" else "waiting for the server")
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)

    async def stop(self) -> None:
        """Shut the server down and wait for its processes. A signal works even if the password has changed."""
        signalled = False
        while self.process.exists():
            signalled = signalled or self.process.terminate()
            covey.progress(f"waiting for it to exit: {self.process.log_tail()}")
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)

    async def set_max_memory(self, max_memory: int | None) -> None:
        """Change the limit of the server, unless it is stopped."""
        if self.process.exists():
            try:
                await self.client.config_set("maxmemory", str(self._limit(max_memory)))
            except RedisError as error:
                raise covey.Failed(f"cannot set the memory limit of {self.name}: {error}") from None

    async def save(self) -> datetime:
        """Write a snapshot and return its time."""
        before = await self._begin_save()
        while (info := await self._require_info())["rdb_bgsave_in_progress"]:
            done, total = info["current_save_keys_processed"], info["current_save_keys_total"]
            covey.progress(f"saved {done} of {total} keys", min(done / total, 1) if total else None)
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)
        # Redis does not count an aborted snapshot as an error, and takes its own start for the time of a snapshot.
        finished = (
            info["run_id"] == before["run_id"] and info["rdb_last_save_time"] >= before["server_time_usec"] // 10**6
        )
        if info["rdb_last_bgsave_status"] != "ok" or not finished:
            raise covey.Failed(f"{self.name} did not complete the snapshot: {self.process.log_tail()}")
        return datetime.fromtimestamp(info["rdb_last_save_time"], UTC)

    async def _require_info(self) -> dict[str, Any]:
        """Return the response to INFO. Raises Failed unless the server is running."""
        status = await self.status()
        if status.state != "running":
            raise covey.Failed(f"{self.name} is {status}")
        return status.info

    def _limit(self, override: int | None) -> int:
        return int(self.options.max_memory) if override is None else override

    async def _begin_save(self) -> dict[str, Any]:
        """Begin a snapshot, and return the INFO before it. One that is already running may lack recent changes."""
        while _is_saving(info := await self._require_info()):
            covey.progress("waiting for an earlier save")
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)
        try:
            await self.client.bgsave(schedule=False)
        except RedisError as error:
            if isinstance(error, ResponseError) and _is_saving(await self._require_info()):
                return await self._begin_save()
            raise covey.Failed(f"{self.name} cannot begin a snapshot: {error}") from None
        return info


def _is_saving(info: dict[str, Any]) -> bool:
    return bool(info["rdb_bgsave_in_progress"] or info["aof_rewrite_in_progress"])
