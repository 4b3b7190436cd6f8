"""Background watches that keep the local configuration and the broker up to date, and audit bus events.

The labels "j7" and "c4" are crash-injection points, which `node/crash_points.py` defines.
"""

import asyncio
import logging
from contextlib import suppress

from covey.bus.messages import TAPPED_TOPIC
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.components.client.registry.watch import RegistryBatch, RegistryWatch
from covey.components.dcm.node import lifecycle_events
from covey.components.dcm.node.cluster_queries import (
    GLOBAL_PREFIXES,
    GlobalConfig,
    GlobalMirror,
    read_global,
    read_mirror,
)
from covey.components.dcm.node.crash_points import reach_step
from covey.components.dcm.node.state import LocalNode, new_id
from covey.components.dcm.settings import (
    BROKER_RETRY_SECONDS,
    CUT_OFF_QUERY_BACKOFF_SECONDS,
    DISK_RETRY_SECONDS,
    LONG_POLL_SECONDS,
    SLOW_START_SECONDS,
    WATCH_BACKOFF_SECONDS,
)
from covey.components.groups.messages import VOTED_TOPIC
from covey.components.liveness.messages import VIEW_TOPIC
from covey.errors import CoveyError

from .driver import JOINED_STATES, Daemon
from .own_labels import store_labels

log = logging.getLogger(__name__)

USER_LOOKUP_SECONDS = 10.0


class Watcher:
    """Watches the registry, Liveness and the broker."""

    def __init__(self, local_node: LocalNode, daemon: Daemon) -> None:
        self._local_node = local_node
        self._daemon = daemon
        self._update_lock = asyncio.Lock()
        self._mirror: GlobalMirror | None = None
        self._quorum_lost = asyncio.Event()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch_registry())
            tasks.create_task(self._keep_labels_stored())
            tasks.create_task(self._watch_own_membership())
            tasks.create_task(self._check_definition_without_quorum())
            tasks.create_task(self._check_definition_during_slow_start())
            tasks.create_task(self._watch_broker())
            tasks.create_task(self._follow_local_users())
            tasks.create_task(self._audit_refused_connections())
            tasks.create_task(self._audit_votes())
            tasks.create_task(self._audit_taps())

    # --- the registry -----------------------------------------------------------------------------------------

    async def _watch_registry(self) -> None:
        """Read the configuration once, then apply the changes that the registry reports."""
        retry = RetryDelay(*WATCH_BACKOFF_SECONDS)
        while not self._local_node.bus.closed:
            await self._daemon.wait_for_state(JOINED_STATES)
            try:
                await self._watch_cluster(self._local_node.cluster_id, retry)
            except CoveyError as error:
                await retry.wait_after(error, log, "watch the global configuration")

    async def _watch_cluster(self, cluster_id: str, retry: RetryDelay) -> None:
        """Apply the changes of one cluster's configuration until the node leaves that cluster."""

        def is_joined() -> bool:
            return self._daemon.machine.state in JOINED_STATES and self._local_node.cluster_id == cluster_id

        watch = RegistryWatch(
            self._local_node.bus, GLOBAL_PREFIXES, poll=LONG_POLL_SECONDS, retry=retry, keep_retrying=is_joined
        )
        async for batch in watch.batches():
            async with self._update_lock:
                if not is_joined():
                    return
                await self._apply_batch(cluster_id, batch)

    async def _apply_batch(self, cluster_id: str, batch: RegistryBatch) -> None:
        mirror = self._mirror
        if mirror is None or mirror.cluster_id != cluster_id:
            mirror = GlobalMirror(cluster_id)
        # A listing must not undo a newer revision that `reread` has read, and changes need a copy to apply to.
        is_usable = batch.revision >= mirror.revision if batch.is_listing else mirror.revision > 0
        if not is_usable:
            mirror = await read_mirror(self._local_node.bus, cluster_id)
        else:
            mirror.apply(batch)
        self._mirror = mirror
        if batch.is_listing:
            await self._apply_config(mirror.config())
        else:
            reach_step("j7", self._local_node)
            await self._apply_config(mirror.config())
            reach_step("c4", self._local_node)

    async def reread(self) -> None:
        """Read the whole configuration from the registry and update the local one."""
        async with self._update_lock:
            self._mirror = await read_mirror(self._local_node.bus, self._local_node.cluster_id)
            await self._apply_config(self._mirror.config())

    async def _apply_config(self, config: GlobalConfig) -> None:
        node = self._local_node.require_replica().node
        entry = config.entry(node.number)
        if entry is None or entry.definition.definition_id != node.definition_id:
            log.warning("the cluster no longer lists this node's definition; the next join will check it")
        elif self._daemon.machine.state in JOINED_STATES:
            if config.controllers != self._local_node.settings.newest_controllers:
                self._local_node.settings.newest_controllers = config.controllers
                self._daemon.wake()
            await self._local_node.broker.applications.adopt(config.applications)
            await self._local_node.refresh(config.updated_replica)
            if entry.definition.labels != node.labels:
                self._daemon.wake()

    async def _keep_labels_stored(self) -> None:
        """Store the node file's labels whenever the definition has others."""
        local_node = self._local_node
        retry = RetryDelay(*WATCH_BACKOFF_SECONDS)
        while True:
            await self._daemon.wait_for_state(JOINED_STATES)
            if not local_node.has_pending_labels:
                retry.reset()
                await self._daemon.wait_for_change()
                continue
            try:
                await store_labels(local_node, await read_global(local_node.bus, local_node.cluster_id))
            except CoveyError as error:
                await retry.wait_after(error, log, "store this node's labels")
            else:
                # The watch brings the change into the local copy.
                await self._daemon.wait_for_labels(retry.take())

    async def catch_up(self) -> None:
        """Update now, so that a caller who changed the cluster through this node reads its own write."""
        # A failed read must not fail a change that is committed. The watch delivers that change later.
        with suppress(CoveyError):
            await self.reread()

    # --- the view ---------------------------------------------------------------------------------------------

    async def _watch_own_membership(self) -> None:
        """React when Liveness reports, repeatedly, that this boot was removed from the view or refused as a clone."""
        async for event in self._local_node.bus.subscribe("liveness.*"):
            # A `welcome` event is a retained message from before the subscription, and may concern an earlier boot.
            if event.welcome or self._local_node.replica is None or not isinstance(event.body, dict):
                continue
            if event.topic == "liveness.removed" and event.body.get("boot_id") == self._local_node.boot_id:
                self._daemon.feed(lifecycle_events.Removed(new_id(), self._local_node.is_server))
            elif event.topic == "liveness.refused":
                reason = _clone_reason(self._local_node.require_replica().node.number, self._local_node.name)
                self._daemon.feed(lifecycle_events.CloneDetected(reason))
            elif event.topic == VIEW_TOPIC and event.body.get("quorate"):
                self._quorum_lost.clear()
            elif event.topic == VIEW_TOPIC:
                self._quorum_lost.set()

    async def _check_definition_without_quorum(self) -> None:
        """Find out whether a joined node lacks a quorum because it is undefined or stranded, or has outdated keys.

        After an undefine or a restore, the cluster may not trust the node's key, or the node the servers' keys. No link
        comes up in either case, so no view ever tells that node to leave.
        """
        while await self._quorum_lost.wait():
            retry = RetryDelay(*CUT_OFF_QUERY_BACKOFF_SECONDS)
            await retry.wait()
            while self._quorum_lost.is_set() and self._daemon.machine.state in JOINED_STATES:
                with suppress(CoveyError):  # The node may leave the cluster at any point.
                    await self._daemon.recheck_definition()
                await retry.wait()
            self._quorum_lost.clear()

    async def _check_definition_during_slow_start(self) -> None:
        """Find out whether the node was undefined just after its identity check, so that it never gets a view."""
        machine = self._daemon.machine
        while not self._local_node.bus.closed:
            state, boot_id = machine.state, machine.boot_id
            await asyncio.sleep(SLOW_START_SECONDS)
            if state == machine.state == "starting" and boot_id == machine.boot_id:
                with suppress(CoveyError):  # The node may leave the cluster at any point.
                    await self._daemon.recheck_definition()

    # --- the broker -------------------------------------------------------------------------------------------

    async def _watch_broker(self) -> None:
        """Configure the broker again after its restart, and retry postponed writes."""
        bus = self._local_node.bus
        while True:
            bus.welcomed.clear()
            delay = DISK_RETRY_SECONDS
            replica, broker_identity = self._local_node.replica, self._local_node.bus.node
            number, boot_id = (replica.node.number, self._local_node.boot_id) if replica else (0, "")
            # A restarted broker has forgotten which node it serves. `force` is needed because nothing changed here.
            if (broker_identity.number, broker_identity.boot_id) != (number, boot_id):
                try:
                    await self._local_node.configure_broker(force=True)
                except CoveyError as error:
                    log.debug("cannot configure the broker: %s", error)
                    delay = BROKER_RETRY_SECONDS
            await self._local_node.save_pending()
            # `welcomed` is set whenever the client connects to the broker again.
            await wait_for_event(bus.welcomed, delay)

    async def _follow_local_users(self) -> None:
        """Look up the users of grants periodically, because accounts and groups change without an event."""
        while True:
            await asyncio.sleep(USER_LOOKUP_SECONDS)
            try:
                await self._local_node.broker.applications.configure_broker()
            except CoveyError as error:
                log.debug("cannot send the grants to the broker: %s", error)

    async def _audit_refused_connections(self) -> None:
        """Audit the connections that the broker refused. It reports each kind at a limited rate, with a count."""
        async for event in self._local_node.bus.subscribe("bus.refused"):
            if isinstance(event.body, dict) and not event.welcome:
                details = {name: event.body.get(name) for name in ("address", "key", "count")}
                await self._local_node.audit("bus", "refused", str(event.body.get("reason", "")), **details)

    async def _audit_taps(self) -> None:
        """Audit who attaches a tap to the broker."""
        async for event in self._local_node.bus.subscribe(TAPPED_TOPIC):
            if isinstance(event.body, dict) and not event.welcome:
                details = {name: event.body.get(name) for name in ("uid", "filter", "payload", "last")}
                await self._local_node.audit(str(event.body.get("by", "")), "tap", "begun", **details)

    async def _audit_votes(self) -> None:
        """Audit the outcomes of the group votes that this node coordinated."""
        async for event in self._local_node.bus.subscribe(VOTED_TOPIC):
            if isinstance(event.body, dict) and not event.welcome:
                details = {name: value for name, value in event.body.items() if name not in ("by", "outcome")}
                actor, outcome = str(event.body.get("by", "")), str(event.body.get("outcome", ""))
                await self._local_node.audit(actor, "group_vote", outcome, **details)


def _clone_reason(number: int, name: str) -> str:
    return (
        f"node number {number} is already online under another boot id: this host ({name}) and that one are clones; "
        "redefine one of them with its own identity"
    )
