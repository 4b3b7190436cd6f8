"""Follows the host's addresses, and has the broker listen on those that appear."""

import asyncio
import logging
from collections.abc import Callable, Mapping

from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.bus.server.interface import call_broker
from covey.bus.threads import run_detached
from covey.components.system.host_addresses import non_loopback
from covey.config.adapter_selection import Selection, is_fixed
from covey.errors import CoveyError

from .rpc_context import RpcContext

log = logging.getLogger(__name__)

SCAN_INTERVALS_SECONDS = (1.0, 5.0)
"""Seconds between scans while an entry of `node.adapters` matches nothing, and otherwise."""


class AdapterMonitor:
    """Keeps `LocalHost.selection` up to date. `on_change` receives the old and the new value."""

    def __init__(self, rpc: RpcContext, on_change: Callable[[Selection, Selection], None]) -> None:
        self._local_node = local_node = rpc.local_node
        self._on_change = on_change
        self._adapters = local_node.settings.config.node.adapters
        # Without CURVE any host could connect, and a lab is not meant to be reached from outside.
        self._loopback_only = not local_node.curve or local_node.settings.sections["lab"]
        self._problem = ""
        self._wakeup = asyncio.Event()
        rpc.on_reload.append(self._wakeup.set)  # A reload can give a standalone node its addresses.

    async def run(self) -> None:
        """Scan until cancelled. Nothing needs watching once all of a fixed list is bound."""
        local_node = self._local_node
        _log_changes({}, local_node.host.selection)
        # The broker started earlier, and may have seen fewer addresses.
        bound = await self._bind(local_node.host.selection)
        while not (bound and is_fixed(self._adapters) and not local_node.host.selection.missing):
            is_complete = bound and not local_node.host.selection.missing
            await wait_for_event(self._wakeup, SCAN_INTERVALS_SECONDS[is_complete])
            self._wakeup.clear()
            try:
                selection = await run_detached(lambda: local_node.host.scan_adapters(local_node.replica), "adapters")
            except OSError as error:
                self._warn_once(f"cannot list this host's addresses: {error}")
                continue
            old = local_node.host.selection
            # A link or the name server is down, so keep the previous addresses.
            if not selection.present:
                selection = old._replace(missing=selection.missing)
            if (selection != old or not bound) and (bound := await self._bind(selection)):
                _log_changes(old.missing, selection)
                local_node.host.selection = selection
                local_node.host.on_new_selection()
                self._on_change(old, selection)
        # The DCM shuts down when any of its tasks returns, so this one waits to be cancelled.
        await asyncio.Event().wait()

    async def _bind(self, selection: Selection) -> bool:
        if self._loopback_only and (external := non_loopback(selection.present)):
            self._warn_once(f"not listening on {external[0]}: `mode: open` and `lab: true` require loopback")
            return False
        try:
            await call_broker(self._local_node.bus).listen(adapters=selection.present)
        except CoveyError as error:
            self._warn_once(f"{error.message}; will retry")
            return False
        self._problem = ""
        return True

    def _warn_once(self, problem: str) -> None:
        if problem != self._problem:
            log.warning("%s", problem)
        self._problem = problem


def _log_changes(missing: Mapping[str, str], selection: Selection) -> None:
    for entry, problem in selection.missing.items():
        if entry not in missing:
            log.warning("%s; the node will listen there when it appears", problem)
    for entry in missing.keys() - selection.missing.keys():
        log.info("%s is available now", entry)
