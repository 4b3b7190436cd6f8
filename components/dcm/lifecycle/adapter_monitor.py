"""Follows the host's addresses, and has the broker listen on those that appear."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping

from ....config.host.adapter_selection import Selection, is_fixed
from ....config.host.host_addresses import non_loopback
from ....errors import CoveyError
from ..network.resolver import detached
from ..node.state import LocalNode

log = logging.getLogger(__name__)

SCAN_EVERY = (1.0, 5.0)
"""Seconds between scans while an entry of `node.adapters` matches nothing, and otherwise."""


class AdapterMonitor:
    """Keeps `LocalNode.selection` up to date. `changed` receives the old and the new value."""

    def __init__(self, home: LocalNode, changed: Callable[[Selection, Selection], None]) -> None:
        self._home = home
        self._changed = changed
        self._adapters = home.config.node.adapters
        self._loopback_only = not home.curve or home.settings["lab"]
        self._problem = ""

    async def run(self) -> None:
        """Scan until cancelled. Nothing needs watching once all of a fixed list is bound."""
        home = self._home
        _report({}, home.selection)
        bound = await self._bind(home.selection)  # the broker started earlier, and may have seen fewer
        while not (bound and is_fixed(self._adapters) and not home.selection.missing):
            await asyncio.sleep(SCAN_EVERY[bound and not home.selection.missing])
            try:
                found = await detached(home.scan)
            except OSError as why:
                self._complain(f"cannot list this host's addresses: {why}")
                continue
            old = home.selection
            if not found.present:  # a link or the name server is down
                found = old._replace(missing=found.missing)
            if (found != old or not bound) and (bound := await self._bind(found)):
                _report(old.missing, found)
                home.selection = found
                self._changed(old, found)
        await asyncio.Event().wait()

    async def _bind(self, found: Selection) -> bool:
        if self._loopback_only and (beyond := non_loopback(found.present)):
            self._complain(f"not listening on {beyond[0]}: `mode: open` and `lab: true` require loopback")
            return False
        try:
            await self._home.bus.call("bus", "listen", adapters=found.present)
        except CoveyError as why:
            self._complain(f"{why.message}; will retry")
            return False
        self._problem = ""
        return True

    def _complain(self, problem: str) -> None:
        if problem != self._problem:
            log.warning("%s", problem)
        self._problem = problem


def _report(missing: Mapping[str, str], found: Selection) -> None:
    for entry, problem in found.missing.items():
        if entry not in missing:
            log.warning("%s; the node will listen there when it appears", problem)
    for entry in missing.keys() - found.missing.keys():
        log.info("%s is available now", entry)
