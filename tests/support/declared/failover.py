"""A modelled failover service that runs the web server of one host, placed by failover's own rules."""

from covey.components.management.declared.rollouts.services import summarize
from covey.components.management.failover.model.messages import Member, Status
from covey.components.management.failover.model.placement import Situation
from covey.components.records.failover import VERSION, Definition, ResourceRef, State
from covey.components.resources.rpc.failover_rules import ManagedResource

START_SECONDS, RETRY_SECONDS = 2, 6
DEFINITION = Definition((ResourceRef("Unit", "web"),))
FINGERPRINT = DEFINITION.fingerprint


class Failover:
    """Unless it `is_used`, each host runs its own server."""

    def __init__(self, is_used):
        self.is_used = is_used
        self.is_stopped = False
        self.owner, self.phase, self.token, self.until, self.target = None, "", 0, 0.0, None
        self.failed_at = {}
        self.failure = ""
        self.managed, self.services, self._published = [], [], None
        self._situation = None

    def run(self, now, hosts):
        """Take one step. Return whether anything has changed."""
        if not self.is_used:
            return False
        online = {host.name: host for host in hosts if host.is_online}
        self.failed_at = {host: at for host, at in self.failed_at.items() if host.is_online}
        has_changed = self._publish(now, online)
        if self.owner:
            self._supervise(now)
        elif (choice := self._situation.choice) and not self._situation.obstacle(choice):
            self.owner, self.target, self.failure = online[choice], None, ""
            self.phase, self.token, self.until = "starting", self.token + 1, now + START_SECONDS
            self.failed_at.pop(self.owner, None)
        return self._publish(now, online) or has_changed

    def _supervise(self, now):
        owner, situation = self.owner, self._situation
        is_moved = self.target is not None and situation.successor(owner.name)
        if situation.stop_reason or situation.exclusion(owner.name) or is_moved:
            owner.live = self.owner = None
            return
        if self.phase == "starting" and now >= self.until:
            self.phase = "running"
            owner.load()
        if self.phase == "running" and owner.live is None:
            self.failed_at[owner], self.owner, self.failure = now, None, "it exited"

    def _publish(self, now, online):
        """Renew what the registry would hold. Return whether that has changed."""
        retries = {host: now > at + RETRY_SECONDS for host, at in self.failed_at.items()}
        current = self.owner, self.phase, self.is_stopped, self.target, retries, tuple(online)
        if current == self._published:
            return False
        self._published = current
        state = State(
            owner=self.owner.name if self.owner else "",
            token=self.token,
            active=self.owner is not None,
            target=self.target.name if self.target else "",
            stopped=self.is_stopped,
            proven=("Unit web",),
            failure=self.failure,
        )
        members = {}
        for name, host in online.items():
            phase = self.phase if host is self.owner else "stopped"
            failed = "it exited" if host in retries else ""
            status = Status(phase, FINGERPRINT, failed=failed, retry=retries.get(host, False))
            members[name] = Member({"web": status}, version=VERSION)
        self._situation = Situation("web", DEFINITION, state, members)
        self.managed = [ManagedResource("web", "web", "Start", "Stop", state)]
        self.services = [summarize(self._situation)]
        return True
