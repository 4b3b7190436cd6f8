"""Judges failover from outside: by the hosts' addresses and processes, and by what the client has seen."""

import math
import threading
import time
from collections.abc import Callable

from support.failover.site import NAMES

from .client import Client, Write

TWO_OWNERS, LOST_ROWS, FALSE_HEALTH = "two owners", "lost rows", "false health"
TWO_PRIMARIES, SILENT_OUTAGE = "two primaries", "silent outage"
NEEDLESS_FENCING, NEEDLESS_RESTART = "needless fencing", "needless restart"

Parts = dict[str, Callable[[str], object]]
"""The parts of a service, each with a function that tells whether a host has it."""

SAMPLE_INTERVAL_SECONDS = 0.05
STATE_INTERVAL_SECONDS = 1.0
MAX_HIDDEN_OUTAGE_SECONDS = 30.0
MAX_SILENT_OUTAGE_SECONDS = 60.0

CONFIRMING_FAILURES = 3
"""Inserts that must fail while a node shows `running`. A service that has just started is running, although the client
is still waiting for an earlier attempt."""


class Checker:
    """Collects `violations`: the first description of each kind.

    `services` has the parts of each service. `read_state` returns the state that a node shows for the database,
    or "" if it does not answer.
    """

    def __init__(self, client: Client, services: dict[str, Parts], read_state: Callable[[str], str]) -> None:
        self.violations: dict[str, str] = {}
        self.max_hidden_outage = MAX_HIDDEN_OUTAGE_SECONDS
        self.planned_until = -math.inf
        """The time until which an operator has kept the service down, so that no alert is due."""
        self.excused_until: dict[str, float] = {}
        """The time until which a host does not count as an owner, because it is paused and nothing can fence it."""
        self.longest_sample_gap = 0.0
        """The longest time between two samples of the owners. A shorter overlap can go unnoticed."""
        self._services, self._client, self._read_state = services, client, read_state
        self._closing = threading.Event()
        self._threads = [
            threading.Thread(target=self._watch_owners, daemon=True),
            *(threading.Thread(target=self._watch_state, args=(name,), daemon=True) for name in NAMES),
        ]
        for thread in self._threads:
            thread.start()

    def check_rows(self) -> bool:
        """Compare all rows that were ever acknowledged with the database. Return False if it did not answer."""
        acknowledged = {write.row for write in list(self._client.writes)}
        rows = self._client.query("SELECT id FROM writes")
        if rows is None:
            return False
        if lost := acknowledged - set(map(int, rows)):
            self._report(LOST_ROWS, f"{len(lost)} of {len(acknowledged)} rows are gone, from row {min(lost)} on")
        return True

    def check_primaries(self) -> None:
        """A timeline belongs to one host, which must acknowledge nothing that was sent after a later one has begun."""
        first_writes: dict[int, Write] = {}
        for write in list(self._client.writes):
            first_writes.setdefault(write.timeline, write)
            for first in first_writes.values():
                is_shared = first.timeline == write.timeline and first.host != write.host
                is_deposed = first.timeline > write.timeline and first.time < write.sent
                if is_shared or is_deposed:
                    self._report(TWO_PRIMARIES, f"{write} was acknowledged after {first}")

    def check_alerted(self, read_explanation: Callable[[], str]) -> None:
        """If no client has committed for a minute, an alert must have said why."""
        outage = time.monotonic() - max(self._client.writes[-1].time, self.planned_until)
        if outage > MAX_SILENT_OUTAGE_SECONDS and not read_explanation():
            self._report(SILENT_OUTAGE, f"no client had committed for {outage:.0f} s, and no alert said why")

    def check_fencings(self, fencings: dict[str, int], lost: str | None) -> None:
        """Judge how often each host was fenced in a round. Only the host that was `lost` may be, and only once."""
        for name, count in fencings.items():
            if count > 1 or (count and name != lost):
                self._report(NEEDLESS_FENCING, f"{name} was fenced {count} times; the lost host was {lost}")

    def check_undisturbed(self, first_write: int) -> None:
        """Judge a round that gave no reason to restart the database, which began with the write at this index."""
        servers = {(write.host, write.server_start) for write in self._client.writes[first_write:]}
        if len(servers) > 1:
            self._report(NEEDLESS_RESTART, f"the client was served by {sorted(servers)}")

    def assert_no_violations(self) -> None:
        assert all(thread.is_alive() for thread in self._threads), "the checker has crashed"
        assert not self.violations, self.violations

    def close(self) -> None:
        self._closing.set()
        for thread in self._threads:
            thread.join()

    def _report(self, kind: str, description: str) -> None:
        self.violations.setdefault(kind, f"at {time.strftime('%T')}, {description}")

    def owned_resources(self, service: str, name: str) -> list[str]:
        """Return the parts of a service that a host has."""
        return [part for part, is_present in self._services[service].items() if is_present(name)]

    def _check_owners(self, service: str) -> None:
        names = [name for name in NAMES if self.excused_until.get(name, 0) < time.monotonic()]
        owners = {name: resources for name in names if (resources := self.owned_resources(service, name))}
        # The hosts are read one after another, so an overlap counts only if the first is still an owner.
        if len(owners) > 1 and self.owned_resources(service, next(iter(owners))):
            self._report(TWO_OWNERS, "; ".join(f"{name} had {' and '.join(owners[name])}" for name in owners))

    def _watch_owners(self) -> None:
        last_sample = time.monotonic()
        while not self._closing.wait(SAMPLE_INTERVAL_SECONDS):
            for service in self._services:
                self._check_owners(service)
            now = time.monotonic()
            self.longest_sample_gap, last_sample = max(self.longest_sample_gap, now - last_sample), now

    def _watch_state(self, name: str) -> None:
        running_since: float | None = None
        while not self._closing.wait(STATE_INTERVAL_SECONDS):
            last_write, asked = self._client.writes[-1], time.monotonic()
            outage = asked - last_write.time
            if outage < self.max_hidden_outage / 2:
                running_since = None
                continue
            failed_attempts = self._client.failed_attempts[-CONFIRMING_FAILURES:]
            if self._read_state(name) != "running":
                running_since = None
            elif running_since is None:
                running_since = time.monotonic()
            elif (
                outage >= self.max_hidden_outage
                and sum(started > running_since for started in failed_attempts) == CONFIRMING_FAILURES
                and self._client.writes[-1] is last_write
            ):
                self._report(FALSE_HEALTH, f"{name} showed `running` after the client had failed for {outage:.0f} s")
