"""The promise that a `failover` command exits with 0 only if the hosts are as it says."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from explore.sites import node_of
from explore.terminal import Outcome
from explore.world import Area, World

from .services import Services, units_of

JUDGED_COMMANDS = ("stop", "undefine", "move", "standby")

DETECTION_SECONDS = 15.0
"""How long a crash or a power loss may go unnoticed, during which the last observation is that the unit runs."""


class Claim(NamedTuple):
    """What a command's success would mean. `name` is that of its service, or for `standby` of its node."""

    command: str
    name: str
    target: str | None
    units: list[str]
    started_at: float

    def forbids(self, host: str) -> bool:
        if self.command == "standby":
            return node_of(host) == self.name
        return node_of(host) != self.target


class Outcomes(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.primaries: dict[str, Callable[[], set[str]]] = {}
        """Returns the hosts on which a replicated service is the primary, which the journal does not show."""

    def claim_of(self, words: Sequence[str]) -> Claim | None:
        """Call this before the command runs, since that may remove the service's definition."""
        if words[0] != "failover" or words[1] not in JUDGED_COMMANDS or "--no-wait" in words:
            return None
        command, name = words[1], words[-1]
        definitions = self.world.area(Services).definitions
        services = list(definitions) if command == "standby" else [name]
        units = [unit for service in services for unit in units_of(definitions.get(service))]
        units += [service for service in services if service in self.primaries and service in definitions]
        target = words[words.index("--to") + 1] if command == "move" else None
        return Claim(command, name, target, units, self.world.now())

    def judge(self, claim: Claim, outcome: Outcome) -> None:
        """Compare a claim with the hosts' records, as soon as its command has exited."""
        if outcome.code != 0:
            return
        kind, line = f"false-success/{claim.command}", f"`failover {claim.command} {claim.name}`"
        for unit in claim.units:
            hosts = self._hosts_running(unit)
            if forbidden := sorted(filter(claim.forbids, hosts)):
                self.world.report(kind, f"{line} succeeded, but {unit} runs on {' and '.join(forbidden)}")
            elif claim.target and not hosts and not self._may_have_just_ended(unit, claim):
                self.world.report(kind, f"{line} succeeded, but {unit} does not run on {claim.target}")
        self.world.log.info("the success of %s was judged", line)

    def _hosts_running(self, unit: str) -> set[str]:
        if unit in self.primaries:
            return self.primaries[unit]()
        return self.world.area(Services).hosts_running(unit)

    def _may_have_just_ended(self, unit: str, claim: Claim) -> bool:
        """Whether a fault can have ended a unit on the target after covey had last seen it running there."""
        if unit in self.primaries:
            return True  # The crashes of an instance are not recorded.
        services = self.world.area(Services)
        return any(
            entry.event in ("crash", "lost")
            and entry.at >= claim.started_at - DETECTION_SECONDS
            and node_of(entry.host) == claim.target
            and entry.subject in services.units_beside(unit)
            for entry in services.entries()
        )
