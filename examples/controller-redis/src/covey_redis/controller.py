"""The `redis` controller."""

import asyncio
from datetime import timedelta
from typing import Any

import covey

from .instance import Instance
from .options import RedisOptions
from .redis_types import (
    RedisDatabaseReading,
    RedisDatabaseResource,
    RedisServerReading,
    RedisServerResource,
    RedisServerSaveResult,
)
from .server import Server, Status

WATCH_INTERVAL_SECONDS = 1.0

PUSHED_ATTRIBUTES = ("State", "MemoryLimit", "SaveFailed")
"""A change of these is pushed. The counters change all the time, and are left to the polls."""


class RedisController(covey.Controller, covey.Replicable):
    """The configured Redis servers and their databases."""

    description = "redis.yaml"
    options: RedisOptions

    def __init__(self) -> None:
        self._servers = {name: Server(name, self.options) for name in self.options.servers}
        self._instances = {name: Instance(server, self.node.name) for name, server in self._servers.items()}
        self._last_readings: dict[str, RedisServerReading] = {}

    @covey.teardown
    async def disconnect(self) -> None:
        """Close the connections, and leave the servers running."""
        for server in self._servers.values():
            await server.close()

    async def discover(self) -> list[covey.Found | covey.Undiscovered]:
        """List every server, since failover must find a stopped one too, and the databases of those that respond."""
        if not self._servers:
            raise covey.Unsupported("no servers are configured", "set controllers.redis.options.servers")
        statuses = await asyncio.gather(*(server.status() for server in self._servers.values()))
        found: list[covey.Found | covey.Undiscovered] = []
        for (name, server), status in zip(self._servers.items(), statuses, strict=True):
            found.append(RedisServerResource.found(key={"Name": name}, Port=server.options.port))
            found += [RedisDatabaseResource.found(key={"Server": name, "Number": n}) for n in status.databases]
            if status.state in ("loading", "unreachable"):
                found.append(covey.Undiscovered("RedisDatabase", f"{name} is {status}", key={"Server": name}))
        return found

    async def read(self, resource: covey.Resource) -> RedisServerReading | RedisDatabaseReading:
        """Return the statistics of a server or a database."""
        server = self._server(resource)
        status = await server.status()
        if resource.class_name == "RedisServer":
            self._last_readings[server.name] = _server_reading(status)
            return self._last_readings[server.name]
        if status.state in ("loading", "unreachable"):
            raise covey.Failed(f"{server.name} is {status}")
        if (database := status.databases.get(RedisDatabaseResource.of(resource).key["Number"])) is None:
            raise covey.Gone()
        return {"Keys": database["keys"], "ExpiringKeys": database["expires"]}

    async def set(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        """Apply MaxMemory to a running server. covey stores it for the next start."""
        await self._server(resource).set_max_memory(values["MaxMemory"])

    @covey.action("RedisServer", "Start")
    async def start(self, resource: covey.Resource) -> None:
        """Start the server with the stored MaxMemory, if there is one."""
        self._instance(resource).require_unreplicated()
        await self._server(resource).start(_max_memory(resource))

    @covey.action("RedisServer", "Stop")
    async def stop(self, resource: covey.Resource) -> None:
        """Stop the server. This succeeds if it is already stopped, as failover requires."""
        if self._instance(resource).is_replicated():
            await self._instance(resource).stop()
        else:
            await self._server(resource).stop()

    @covey.action("RedisServer", "Save")
    async def save(self, resource: covey.Resource) -> RedisServerSaveResult:
        """Write a snapshot."""
        return {"SavedAt": await self._server(resource).save()}

    async def instance_status(self, resource: covey.Resource) -> covey.InstanceStatus:
        return await self._instance(resource).status()

    async def start_instance(self, resource: covey.Resource) -> None:
        await self._instance(resource).start(_max_memory(resource))

    async def stop_instance(self, resource: covey.Resource) -> None:
        await self._instance(resource).stop()

    async def follow(self, resource: covey.Resource, primary: covey.Primary) -> None:
        await self._instance(resource).follow(primary)

    async def rejoin(self, resource: covey.Resource, primary: covey.Primary) -> None:
        await self._instance(resource).rejoin(primary, _max_memory(resource))

    async def promote(self, resource: covey.Resource, settings: covey.PrimarySettings) -> None:
        await self._instance(resource).promote(settings.term)

    async def configure_primary(self, resource: covey.Resource, settings: covey.PrimarySettings) -> None:
        await self._instance(resource).configure_primary(settings.term)

    @covey.task
    async def watch(self, reporter: covey.Reporter) -> None:
        """Push changes between polls. Each server has its own loop, so a hung one does not delay the others."""
        self._last_readings.clear()  # A restarted task begins by pushing the current values.
        async with asyncio.TaskGroup() as group:
            for server in self._servers.values():
                group.create_task(self._watch_server(server, reporter))
            await asyncio.Event().wait()  # A task must not return, even without servers.

    async def _watch_server(self, server: Server, reporter: covey.Reporter) -> None:
        """Redis announces neither its start nor a changed setting, so compare its status at short intervals."""
        databases: frozenset[int] = frozenset()
        while True:
            status = await server.status()
            # A read may have seen a state that this loop has missed, so compare with what covey was told last.
            reading, last = _server_reading(status), self._last_readings.get(server.name)
            if last is None or any(reading.get(name) != last.get(name) for name in PUSHED_ATTRIBUTES):
                self._last_readings[server.name] = reading
                reporter.changed("RedisServer", {"Name": server.name}, **reading)
            if status.state in ("running", "stopped"):
                for number in status.databases.keys() - databases:
                    reporter.found(RedisDatabaseResource.found(key={"Server": server.name, "Number": number}))
                for number in databases - status.databases.keys():
                    reporter.gone("RedisDatabase", {"Server": server.name, "Number": number})
                databases = frozenset(status.databases)
            await asyncio.sleep(WATCH_INTERVAL_SECONDS)

    def _server(self, resource: covey.Resource) -> Server:
        name = resource.key["Name" if resource.class_name == "RedisServer" else "Server"]
        if name not in self._servers:
            # Gone would tell failover that the server has stopped, which nothing has checked.
            raise covey.Failed(f"the server {name} is not configured")
        return self._servers[name]

    def _instance(self, resource: covey.Resource) -> Instance:
        return self._instances[self._server(resource).name]


def _max_memory(resource: covey.Resource) -> int | None:
    return RedisServerResource.of(resource).attributes["MaxMemory"]


def _server_reading(status: Status) -> RedisServerReading:
    info = status.info
    return {
        "State": status.state,
        "MemoryLimit": info.get("maxmemory"),
        "UsedMemory": info.get("used_memory"),
        "Clients": info.get("connected_clients"),
        "Commands": info.get("total_commands_processed"),
        "Hits": info.get("keyspace_hits"),
        "Misses": info.get("keyspace_misses"),
        "Evictions": info.get("evicted_keys"),
        "Expirations": info.get("expired_keys"),
        "Rejections": info.get("rejected_connections"),
        "Received": info.get("total_net_input_bytes"),
        "Sent": info.get("total_net_output_bytes"),
        "CpuTime": timedelta(seconds=info["used_cpu_user"] + info["used_cpu_sys"]) if info else None,
        "UnsavedChanges": info.get("rdb_changes_since_last_save"),
        "SaveFailed": info["rdb_last_bgsave_status"] != "ok" if info else None,
        "Uptime": timedelta(seconds=info["uptime_in_seconds"]) if info else None,
        "Problem": str(status.error) if status.error else None,
    }
