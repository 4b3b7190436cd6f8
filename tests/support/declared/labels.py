"""A world whose site and failover service select their hosts by a label, which hosts gain and lose at any time."""

from covey.components.management.declared.model.declaration import Declaration
from covey.components.management.declared.node.reporting.labels import update_caught_up
from covey.components.records.catch_up import CaughtUp
from covey.config.labels import NO_NODE, matches
from msgspec.structs import replace

from support.declared.hosts import Text, kind
from support.declared.world import SETTLE_SECONDS, Broken, World

WEB = {"role": "web"}
RIVAL = {"zone": "b"}
LABEL_OPERATIONS = {
    "relabel": 8,
    "edit": 5,
    "edit_with_note": 2,
    "rename": 1,
    "other_team": 2,
    "conflict": 1,
    "switch": 1,
    "rotate": 1,
    "roll_back": 1,
    "retry": 1,
    "move": 1,
    "power": 1,
    "crash": 1,
    "hold": 1,
}


def is_web(host):
    return matches(WEB, host.labels)


class LabelledWorld(World):
    """n1 and n2 begin as web hosts. n3 has never had the site."""

    def __init__(self, variant):
        self.caught_up = {}
        self.restarts = 0
        super().__init__(variant)
        self.relabel(2)
        self.run(5)
        del self.hosts[2].resources["File"]["site0"]

    def _site(self, name, text):
        return {name: replace(super()._site(name, text)[name], nodes=(NO_NODE,), selector=WEB)}

    def candidates(self):
        for host in (host for host in self.hosts if host.is_online):
            before = self.caught_up.get(host, CaughtUp(""))
            self.caught_up[host] = update_caught_up(before, host.labels, (), host.convergence.workload)
            if "role" in self.caught_up[host].labels.keys() - before.labels.keys() and not host.sites:
                raise Broken("catch up", f"{host.name} may take the service without a site")
        return [host for host in self.hosts if matches(WEB, self.caught_up[host].labels)]

    def _set_labels(self, host, labels):
        host.labels = labels
        self._distribute()

    # --- operations ---

    def relabel(self, choice):
        """A host stores its labels itself, so it must be online. Some online host always stays a web host."""
        host = self.hosts[choice % 3]
        if not host.is_online:
            return
        if not is_web(host):
            self._set_labels(host, WEB)
        elif any(is_web(each) and each.is_online for each in self.hosts if each is not host):
            self._set_labels(host, {})

    def _note(self):
        return {"note": Declaration(cls="File", values={"Path": "note", "Content": self._text(0)})}

    def edit_with_note(self, choice):
        """Give the other hosts a turn in the site's rollout."""
        self.apply(self.declarations | self._note() | self._site(self.site[0], self._text(choice)), None)

    def other_team(self, _):
        name = self.site[0]
        has_failed = any(
            each.state == "failed" and each.declaration == name for each in self.rollout.progress.turns.values()
        )
        self.apply(self.declarations | self._note(), ["note"])
        if has_failed and name not in self.rollout.parked:
            raise Broken("parked", "another team's apply retries the site")

    def conflict(self, choice):
        """For a while, a host also matches another declaration of the site's path."""
        host = self.hosts[choice % 3]
        values = {"Path": "site0", "Content": "good rival"}
        if not (is_web(host) and host.is_online and all("site0" in each for each in self.history)):
            return
        if "site0" not in host.assignment.declarations:
            return
        rival = Declaration(cls="File", values=values, nodes=(NO_NODE,), selector=RIVAL)
        self.rollout.wanted = {**self.rollout.wanted, "rival": rival}
        self._set_labels(host, WEB | RIVAL)
        self.run(choice)
        self._set_labels(host, WEB)

    def switch(self, _):
        """Replace the selector by the names that it matches, and go back."""
        if not self.run(SETTLE_SECONDS) or self.status.state not in ("none", "complete"):
            return
        if any(host.convergence.workload.active() for host in self.hosts):
            return
        name = self.site[0]
        selecting = self.declarations
        names = tuple(host.name for host in self.hosts if is_web(host))
        restarts = self.restarts
        for declarations in (selecting | {name: replace(selecting[name], nodes=names, selector={})}, selecting):
            self.apply(declarations, [name])
            self.history.pop()
            self.run(SETTLE_SECONDS)
        if self.restarts != restarts:
            raise Broken("switch", "a server was restarted although no host's declarations have changed")

    # --- promises ---

    def note_restart(self, host):
        self.restarts += 1

    def note_change(self, host, name):
        declarations = host.assignment.declarations
        if not declarations[name].selector:
            return
        if not (is_web(host) or host.assignment.turn):
            raise Broken("select", f"{host.name} applies {name} without the label")
        if {"rival", "site0"} <= declarations.keys():
            raise Broken("conflict", f"{host.name} applies {name}, although it has two declarations of that file")

    def _check_completion(self):
        name, text = self.site
        is_proved = name in self.rollout.changes and name not in self.rollout.unproved
        is_complete = self.rollout.progress.state == "complete" and name in self.rollout.progress.completed
        is_needed = any(is_web(host) and host.is_online for host in self.hosts)
        if (is_proved or is_complete) and is_needed and kind(text) != Text.GOOD:
            raise Broken("complete", f"{text!r} counts as proved")

    def check_settled(self):
        online = [host for host in self.hosts if host.is_online]
        rejected = [host.name for host in online if set(map(kind, host.sites.values())) - {Text.GOOD}]
        if self.policy and rejected and not self.was_down:
            raise Broken("protect", f"a rejected site is on {rejected}")
        is_never_removed = all("site0" in each for each in self.history)
        if is_never_removed and not all(host.sites for host in self.hosts[:2]):
            raise Broken("keep", "a host has lost its site")
        if self.status.state == "running":
            raise Broken("progress", self.status.message)

    def finish(self):
        """A fix reaches exactly the web hosts, which may then all run the service."""
        if not all(host.is_online for host in self.hosts):
            self.power(0)
        if self.run(SETTLE_SECONDS // 3):
            self.check_settled()
        if self.has_had_bad_secret:
            self.rotate(1)
        self.apply(self.declarations | self._site(self.site[0], self._text(0)), None)
        self.run(SETTLE_SECONDS)
        web = list(filter(is_web, self.hosts))
        if [host for host in self.hosts if host.sites == dict([self.site])] != web or self.status.state != "complete":
            raise Broken("fix", f"{self.status.message}: {[host.sites for host in self.hosts]}")
        if self.candidates() != web:
            raise Broken("catch up", f"{list(self.caught_up.values())}")
