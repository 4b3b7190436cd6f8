"""One Redis server as an instance of a replicated service.

A Redis replica reconnects by itself, and copies whatever it then finds at its primary's address, even nothing. To
prevent that, it logs in as a user that exists only in one run of one primary. After a restart of the primary, the
replica stays disconnected until `follow` has compared their histories.
"""

import asyncio
import secrets
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any

import covey
from redis.exceptions import RedisError

from .data import RECORD_NAME, DataDirectory, Files, Record, digest
from .server import CHECK_INTERVAL_SECONDS, Server

HANG_SECONDS = 5.0
"""A server that is asked to stop is killed after it has written nothing for this long."""

NOBODY = ("127.0.0.1", "0")
"""Redis is a replica only if it has a primary's address. Nothing can listen on port 0."""

SETTINGS = {
    "replica-read-only": "yes",
    "repl-backlog-ttl": "0",  # Redis forgets its history together with its backlog.
    "repl-diskless-load": "disabled",  # The old data stays until the new snapshot is on the disk.
    "repl-diskless-sync-delay": "0",
    "shutdown-on-sigterm": "save force",
    "shutdown-timeout": "2",  # This is the wait for replicas, which must be shorter than HANG_SECONDS.
}


@dataclass(frozen=True)
class Source:
    """A primary as a replica sees it: the user to log in as, the database's origin, and the response to INFO."""

    user: str
    origin: str
    info: dict[str, Any]

    def contains(self, replica: dict[str, Any]) -> bool:
        """Return whether the history of a replica, given by its INFO, is a prefix of the primary's."""
        ends = {
            self.info["master_replid2"]: self.info["second_repl_offset"] - 1,
            self.info["master_replid"]: self.info["master_repl_offset"],
        }
        return bool(replica["master_repl_offset"] <= ends.get(replica["master_replid"], -1))


class Instance:
    """Implements the methods of `covey.Replicable` for one server."""

    def __init__(self, server: Server, node: str) -> None:
        self._server, self._client, self._process = server, server.client, server.process
        self._data = DataDirectory(server.options.directory, node)
        self._stopping = asyncio.Lock()

    def is_replicated(self) -> bool:
        """Return whether failover has used the data as a copy."""
        return self._data.load() is not None

    def require_unreplicated(self) -> None:
        """Refuse to start a copy as a second server that accepts writes."""
        if self.is_replicated():
            path = self._server.options.directory / RECORD_NAME
            hint = f"use covey failover; if the service is no longer replicated, remove {path}"
            raise covey.Failed(f"{self._server.name} holds a copy of a replicated service", hint)

    async def status(self) -> covey.InstanceStatus:
        """Return the status. The timeline is the term, since Redis's offsets continue across promotions."""
        status = await self._server.status()
        if status.state == "unreachable":
            raise covey.Failed(f"{self._server.name} is {status}")
        if status.state == "stopped":
            async with self._stopping:  # A stop in progress is about to record that it has saved everything.
                record = self._data.while_stopped()
            return covey.InstanceStatus(role="stopped", data_id=record.data_id, origin=record.origin, term=record.term)
        info = status.replication
        record = self._data.while_running(info["run_id"])
        replicas = [value for name, value in info.items() if name.removeprefix("slave").isdigit()]
        return covey.InstanceStatus(
            role="primary" if info["role"] == "master" else "replica",
            data_id=record.data_id,
            origin=record.origin,
            term=record.term,
            position=None if info["loading"] else (record.term, info["master_repl_offset"]),
            streaming=info.get("master_link_status") == "up",
            streams={replica["ip"]: replica["offset"] for replica in replicas if replica["state"] == "online"},
            pid=info["process_id"],
        )

    async def start(self, max_memory: int | None) -> None:
        """Start the server as a replica of nobody."""
        if (await self._server.status()).replication.get("role") == "master":
            await self.stop()
        lines = [f"{name} {value}" for name, value in SETTINGS.items()]
        lines.append(f"replicaof {' '.join(NOBODY)}")
        if not self._process.exists():
            record = self._data.while_stopped()
            self._data.store(record)
            # Only a snapshot has the position, and Redis ignores it if appendonly is set, even if there is no log.
            has_log = any(name.endswith((".aof", ".manifest")) for name in self._data.complete_files())
            if record.saved or not has_log:
                lines.append("appendonly no")
        await self._server.start(max_memory, lines)
        with self._failing("start"):
            await self._detach()
            if self._server.options.append_only:
                await self._client.config_set("appendonly", "yes")

    async def stop(self) -> None:
        """Stop the server. Its data keeps its id only if it has written a last snapshot."""
        if self._process.exists() and not self.is_replicated():
            with suppress(covey.Failed), self._failing("adopt"):
                await self._adopt(await self._client.info())
        async with self._stopping:
            if not self._process.exists():
                return
            before = self._data.complete_files()
            await self._terminate()
            after, record = self._data.complete_files(), self._data.load()
            if record and self._process.has_shut_down() and _snapshots(after) != _snapshots(before):
                self._data.store(replace(record, saved=digest(after)))

    async def follow(self, primary: covey.Primary) -> None:
        """Stream from the primary, unless this server has a write that the primary lacks."""
        with self._failing(f"follow {primary.node}"):
            if (await self._client.info()).get("master_host") != primary.address:
                await self._detach()  # An old primary must not add writes after the comparison.
            info = await self._client.info()
            source = await self._inspect(primary)
            user = (await self._client.config_get("masteruser"))["masteruser"] or ""
            was_compared = info.get("master_port") != 0 and user.endswith(f":{source.info['run_id']}")
            if not was_compared and not source.contains(info):
                raise covey.Diverged(f"the history of {self._server.name} is not part of that on {primary.node}")
            record = self._data.while_running(info["run_id"])
            self._data.store(replace(record, term=primary.term, saved=""))
            if not was_compared:
                await self._attach(primary, source, record.data_id)

    async def rejoin(self, primary: covey.Primary, max_memory: int | None) -> None:
        """Let Redis replace the data with the primary's. The server is left running."""
        with self._failing(f"copy the data of {primary.node}"):
            source = await self._inspect(primary)
            self._data.store(Record())
            await self.start(max_memory)
            data_id = digest(secrets.token_hex())
            await self._attach(primary, source, data_id)
            while not await self._is_streaming():
                covey.progress(f"copying the data of {primary.node}: {self._process.log_tail()}")
                await asyncio.sleep(CHECK_INTERVAL_SECONDS)
                if (await self._inspect(primary)).user != source.user:
                    raise covey.Failed(f"the primary on {primary.node} has restarted")
            self._data.store(Record(data_id, source.origin, primary.term))

    async def promote(self, term: int) -> None:
        """Make the replica a primary."""
        with self._failing("become the primary"):
            await self._admit_replicas(await self._client.info(), term)
            await self._client.replicaof("NO", "ONE")

    async def configure_primary(self, term: int) -> None:
        """Store the term, and let its replicas connect."""
        with self._failing("admit its replicas"):
            if (info := await self._client.info())["role"] != "master":
                raise covey.Failed(f"{self._server.name} is not a primary")
            await self._admit_replicas(info, term)

    async def _adopt(self, info: dict[str, Any]) -> Record:
        """Return the record of the running server. If the action Start has started it, add what it lacks."""
        record = self._data.while_running(info["run_id"])
        if not self.is_replicated():
            for name, value in SETTINGS.items():
                await self._client.config_set(name, value)
            self._data.store(record)
        return record

    async def _admit_replicas(self, info: dict[str, Any], term: int) -> None:
        record = await self._adopt(info)
        self._data.store(replace(record, term=term, saved=""))
        for user in map(str, await self._client.acl_users()):
            if user.startswith("covey:") and not user.endswith(info["run_id"]):
                await self._client.acl_deluser(user)  # An ACL file has preserved the user of an earlier run.
        await self._client.acl_setuser(
            f"covey:{term}:{record.origin}:{info['run_id']}",
            enabled=True,
            passwords=[f"+{self._server.options.password.get_secret_value()}"],
            commands=["+ping", "+replconf", "+psync"],
        )

    async def _inspect(self, primary: covey.Primary) -> Source:
        async with self._server.connect(host=primary.address, port=self._server.options.port) as client:
            info, users = await client.info(), await client.acl_users()
        for user in map(str, users):
            if info["role"] == "master" and user.startswith(f"covey:{primary.term}:") and user.endswith(info["run_id"]):
                return Source(user, user.split(":")[2], info)
        raise covey.Failed(f"the server on {primary.node} is not the primary of term {primary.term}")

    async def _attach(self, primary: covey.Primary, source: Source, data_id: str) -> None:
        await self._detach()
        await self._client.config_set("masterauth", self._server.options.password.get_secret_value())
        await self._client.config_set("masteruser", source.user)
        await self._client.config_set("replica-announce-ip", data_id)  # The primary's INFO shows this text as `ip`.
        await self._client.replicaof(primary.address, self._server.options.port)

    async def _detach(self) -> None:
        await self._client.replicaof(*NOBODY)

    async def _is_streaming(self) -> bool:
        status = await self._server.status()
        if status.state == "stopped":
            raise covey.Failed(f"{self._server.name} has exited: {self._process.log_tail()}")
        return status.info.get("master_link_status") == "up"

    async def _terminate(self) -> None:
        files, changed_at, signalled = self._data.files(), time.monotonic(), False
        while self._process.exists():
            signalled = signalled or self._process.terminate()
            if (current := self._data.files()) != files:
                files, changed_at = current, time.monotonic()
            elif time.monotonic() - changed_at > HANG_SECONDS:
                self._process.terminate(signal.SIGKILL)
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)

    @contextmanager
    def _failing(self, operation: str) -> Iterator[None]:
        try:
            yield
        except RedisError as error:
            raise covey.Failed(f"{self._server.name} cannot {operation}: {error}") from None


def _snapshots(files: Files) -> Files:
    """Leave out the append-only log, which has a directory of its own."""
    return {name: status for name, status in files.items() if "/" not in name}
