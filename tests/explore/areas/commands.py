"""The commands that take one line, with what their help says they disturb and how an operator undoes them."""

import random
from dataclasses import dataclass

from explore.sites import NODES
from explore.steps import step
from explore.terminal import Outcome
from explore.world import TARGETS, Area, World

from .declared import Declared
from .outcomes import Outcomes
from .services import Services, units_of

VALUES = {
    "service": ("shop", "shop", "mail", "extra"),
    "node": TARGETS,
    "server": ("n1", "n2", "n3", "@primary"),
    "setting": ("limits", "owner", "other"),
    "plugin": ("simulated", "exec", "failover", "backups"),
    "condition": ("hot", "warm"),
    "key": ("/app/data/a", "/app/data/b"),
    "number": ("0", "1", "5"),
}
"""The values of each placeholder."""


@dataclass(frozen=True)
class Command:
    """`stops` is `service` or `node` if the command says that it stops the service that it names, or that node's.

    `disturbs` is `node`, `local` or `all` if it takes the named node, the one it runs on, or all out of service until
    `undo` has run. The named service or node is the last word.
    """

    name: str
    arguments: str = ""
    stops: str = ""
    disturbs: str = ""
    undo: str = ""


COMMANDS = {
    "failover": [
        Command("failover move", "--to {node} {service}", stops="service"),
        Command("failover move", "--no-wait --to {node} {service}", stops="service"),
        Command("failover stop", "{service}", stops="service", undo="failover start --no-wait {}"),
        Command("failover start", "{service}"),
        Command("failover restart", "{service}", stops="service"),
        Command("failover standby", "{node}", stops="node", undo="failover unstandby {}"),
        Command("failover unstandby", "{node}"),
        Command("failover pause", "{service}", undo="failover resume --no-wait {}"),
        Command("failover resume", "{service}"),
        Command("failover clear", "{service}"),
        Command("failover undefine", "--yes {service}", stops="service"),
    ],
    "maintenance": [
        Command("node offline", "{node}", disturbs="node", undo="node online --no-wait {}"),
        Command("node offline", "--no-wait {node}", disturbs="node", undo="node online --no-wait {}"),
        Command("node online", "{node}"),
        Command("cluster offline", disturbs="all", undo="cluster online --no-wait"),
        Command("cluster online"),
        Command("registry offline", "{server}", disturbs="node", undo="registry online --no-wait {}"),
        Command("registry online", "{server}"),
        Command("registry undefine-server", "{server}", disturbs="node", undo="registry define-server --wait {}"),
        Command("registry define-server", "n4", disturbs="node", undo="registry undefine-server {}"),
        Command("plugin block", "--reason test {plugin}", disturbs="local", undo="plugin unblock {}"),
        Command("plugin unblock", "{plugin}"),
        Command("plugin restart", "failover", disturbs="local"),
        Command("plugin restart", "simulated"),
        Command("plugin restart", "exec"),
        Command("plugin log-level", "simulated debug"),
        Command("plugin purge", "--yes simulated"),
        Command("reload"),
        Command("node prepare"),
        Command("node forget", "--yes lab"),
        Command("cluster secret rotate", "cluster.secret"),
        Command("cluster secret retire", "cluster.secret"),
    ],
    "declared": [
        Command("resource define", "Setting Name=other Value={number}"),
        Command("resource set", "Setting {setting} Value={number} --node {node}"),
        Command("resource undefine", "--yes --allow-irreversible Setting {setting} --node {node}"),
        Command("resource run", "Sensor n1 Calibrate --node n1"),
        Command("resource refresh"),
    ],
    "alerts": [
        Command("condition undefine", "--yes {condition}"),
        Command("condition clear", "{condition}"),
        Command("response undefine", "--yes pager"),
        Command("response test", "pager --node {node}"),
    ],
    "topology": [
        Command("network define", "slow bulk={number}"),
        Command("network priority", "fast registry={number} liveness={number}"),
        Command("network priority", "default registry={number} dcm={number}"),
        Command("network modify", "slow --name spare"),
        Command("network undefine", "slow"),
        Command("network measure", "--apply"),
        Command("subnet define", "back 127.99.0.0/24"),
        Command("subnet modify", "front --network slow"),
        Command("subnet modify", "front --hops back={number}"),
        Command("subnet undefine", "front"),
        Command("address define", "127.99.0.1/24 --node {node}", undo="address undefine 127.99.0.1"),
        Command("address modify", "127.99.0.1 --to 127.99.0.2/24", undo="address undefine 127.99.0.2"),
        Command("address undefine", "127.99.0.1"),
    ],
    "keys": [
        Command("registry put", "{key} {number}"),
        Command("registry put", "{key} {number} --ttl 5s"),
        Command("registry delete", "{key}"),
        Command("registry delete", "--prefix /app/data/ --yes"),
        Command("registry quota", "1MiB", undo="registry quota 1GiB"),
    ],
    "messages": [
        Command("publish", "app.note {number}"),
        Command("call", "work ping --node {node}"),
        Command("group broadcast", "team {number}"),
        Command("group propose", "team {number} --phases 2"),
        Command("group state", "team {number}"),
    ],
}


def _draw_line(theme: str, rng: random.Random) -> str:
    command = rng.choice(COMMANDS[theme])
    arguments = command.arguments.format(**{name: rng.choice(values) for name, values in VALUES.items()})
    return f"{command.name} {arguments}".strip()


def _find(line: str) -> Command:
    """Return the entry whose fixed words the line has."""
    for commands in COMMANDS.values():
        for command in commands:
            fixed = [word for word in command.arguments.split() if "{" not in word]
            if f"{line} ".startswith(f"{command.name} ") and set(fixed) <= set(line.split()):
                return command
    raise ValueError(f"no step runs `covey {line}`")


class Commands(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._undos: list[tuple[str, str]] = []
        self._all_undos: list[tuple[str, str]] = []

    async def run(self, on: str, line: str) -> Outcome:
        world, command, services = self.world, _find(line), self.world.area(Services)
        words = [await world.resolve(word) for word in line.split()]
        named, cause = words[-1], object()
        hosts = {"node": [named], "local": [on], "all": NODES}.get(command.disturbs, ())
        world.disturbed.begin(cause, hosts)
        world.dismissed.mark(hosts)
        if command.stops == "service":
            services.announced.begin(cause, units_of(services.definitions.get(named)))
        elif command.stops == "node":
            services.announced.begin(cause, services.units_on(named))
        claim = world.area(Outcomes).claim_of(words)
        with world.area(Declared).touched.during(NODES if words[0] == "resource" else ()):
            outcome = await world.covey(" ".join(words), on)
        if claim is not None:
            world.area(Outcomes).judge(claim, outcome)
        if outcome.is_refused:
            world.disturbed.cancel(cause)
            services.announced.cancel(cause)
            return outcome
        if command.undo:
            undo = named if command.name == "node offline" else on, command.undo.format(named)
            self._undos.append(undo)
            self._all_undos.append(undo)
            world.disturbed.begin(self, hosts)
        world.disturbed.end(cause)
        services.announced.end(cause)
        return outcome

    def forget_undos(self) -> None:
        """Note that the registry has gone back in time, so that any command may have to be undone again."""
        self._undos = list(self._all_undos)

    async def repair(self) -> None:
        """Bring the nodes back first, since the other commands need them."""
        self._undos.reverse()
        undos = sorted(self._undos, key=lambda undo: not undo[1].startswith(("node", "cluster")))
        self._undos = []
        for on, line in dict.fromkeys(undos):
            is_local = line.startswith(("node", "plugin"))
            outcome = await self.world.insist(line, on if is_local else None, seconds=30)
            if outcome.code not in (0, 4):
                self._undos.append((on, line))
        if not self._undos:
            self.world.disturbed.end(self)


for _theme, _commands in COMMANDS.items():

    async def _run(self: Commands, on: str, line: str) -> None:
        await self.run(on, line)

    _run.__name__ = f"{_theme}_command"
    _declare = step(
        _theme,
        weight=min(len(_commands), 10),
        commands=[command.name for command in _commands],
        on=NODES,
        line=lambda rng, theme=_theme: _draw_line(theme, rng),
    )
    setattr(Commands, _run.__name__, _declare(_run))
