"""Runs the commands of the liveness scenarios in `tests/scenarios/` on a simulated cluster.

    cluster N [servers A B C]     boot N nodes and wait until they converge
    run SECONDS                   advance the clock
    kill N | power N | start N | pause N | resume N | leave N
    cut A B [one-way] | partition A B / C | heal
    views N                       print the views that node N holds
    status N                      print the state of node N

The output has the time since the command began, each view with the nodes that applied it, notifications, quorum
changes and alerts.
"""

from typing import Any

import msgspec
from covey.bus.machine import Effect, Notify, Publish, Send
from covey.components.liveness.messages import Alert, LeaveRequest, Member, ViewChanged

from support.liveness.cluster import Cluster


class Stage:
    """Executes scenario commands and collects their output."""

    def __init__(self) -> None:
        self.cluster: Cluster | None = None
        self.output: list[tuple[float, str]] = []
        self.view_holders: dict[str, list[int]] = {}
        self.quorate: dict[int, bool] = {}
        self.suspects: dict[int, tuple[str, ...]] = {}
        self.command_started_at = 0.0

    @property
    def now(self) -> float:
        assert self.cluster is not None, "begin with: cluster N"
        return self.cluster.world.now

    def do(self, command: str) -> list[str]:
        action, *words = command.split()
        if self.cluster is not None:
            self.command_started_at = self.now
        getattr(self, f"do_{action}")(*words)
        output, self.output = self.output, []
        self.view_holders = {}
        return [f"{at - self.command_started_at:7.2f} s  {text}" if at >= 0 else text for at, text in output]

    # --- commands ---------------------------------------------------------------------------------------------------

    def do_cluster(self, n: str, *words: str) -> None:
        servers = tuple(int(word) for word in words if word != "servers")
        self.cluster = Cluster(1, int(n), servers=servers)
        self.cluster.world.on_step.append(self.record_effects)
        self.cluster.converge()

    def do_run(self, seconds: str) -> None:
        self.world.run(float(seconds))

    def do_kill(self, n: str) -> None:
        self.world.crash(int(n))

    def do_power(self, n: str) -> None:
        self.world.crash(int(n), power=True)

    def do_start(self, n: str) -> None:
        self.world.start(int(n))

    def do_pause(self, n: str) -> None:
        self.world.pause(int(n))

    def do_resume(self, n: str) -> None:
        self.world.resume(int(n))

    def do_cut(self, a: str, b: str, direction: str = "") -> None:
        self.world.cut(int(a), int(b), one_way=direction == "one-way")

    def do_partition(self, *words: str) -> None:
        slash = words.index("/")
        self.world.partition([int(w) for w in words[:slash]], [int(w) for w in words[slash + 1 :]])

    def do_heal(self) -> None:
        self.world.heal()

    def do_leave(self, n: str) -> None:
        request = self.world.ask(int(n), "liveness", LeaveRequest())
        self.world.eventually(lambda: request.done, 10)
        self.record(f"node {n} gets the response {msgspec.to_builtins(request.result)}")

    def do_views(self, n: str) -> None:
        for view in self.machine(n).chain.views:
            self.output.append((-1, f"{format_view_id(view.id)}: {format_members(view.members)}"))

    def do_status(self, n: str) -> None:
        machine = self.machine(n)
        quorate = "quorate" if machine.quorate else "frozen"
        epoch, node = machine.leader
        view = format_view_id(machine.chain.id)
        text = f"{machine.phase}, {quorate}, view {view}, epoch {epoch} led by {node or 'an unknown node'}"
        self.output.append((-1, text))

    # --- output -------------------------------------------------------------------------------------------------------

    @property
    def world(self) -> Any:
        assert self.cluster is not None
        return self.cluster.world

    def machine(self, n: str) -> Any:
        assert self.cluster is not None
        return self.cluster.machine(int(n))

    def record(self, text: str) -> None:
        self.output.append((self.now, text))

    def record_effects(self, number: int, service: str, input: Any, effects: list[Effect]) -> None:
        if service != "liveness":
            return
        for effect in effects:
            if isinstance(effect, Notify) and effect.what != "joined":
                self.record(f"node {number} is notified: {effect.what}")
            elif isinstance(effect, Publish) and isinstance(effect.body, ViewChanged):
                self.view_changed(number, effect.body)
            elif isinstance(effect, Send) and isinstance(effect.message, Alert):
                suspects = tuple(
                    f"{suspect.number}{suspect.network and f' on {suspect.network}'}"
                    for suspect in effect.message.suspects
                )
                if self.suspects.get(number, ()) != suspects:
                    self.suspects[number] = suspects
                    names = ", ".join(suspects) or "nobody"
                    self.record(f"node {number} suspects {names}")

    def view_changed(self, number: int, body: ViewChanged) -> None:
        if self.quorate.get(number, True) != body.quorate:
            self.record(f"node {number} is {'quorate again' if body.quorate else 'frozen'}")
        self.quorate[number] = body.quorate
        self.record_view_holder(body, number)

    def record_view_holder(self, body: ViewChanged, number: int) -> None:
        """Print a view when the first node applies it, and add the other nodes to that line later."""
        key = format_view_id(body.id)
        if not body.quorate or number in self.view_holders.get(key, []):
            return
        holders = self.view_holders.setdefault(key, [])
        holders.append(number)
        text = f"view {key}: {format_members(body.members)}"
        line = f"{text}, at {', '.join(map(str, sorted(holders)))}"
        for position, (at, old) in enumerate(self.output):
            if old.startswith(f"{text}, at "):
                self.output[position] = (at, line)
                return
        self.record(line)


def format_view_id(id: tuple[int, int]) -> str:
    return f"{id[0]}.{id[1]}"


def format_members(members: tuple[Member, ...]) -> str:
    """Format as `1 2-2 (3)`: parentheses mark a member that is not online yet, and `-2` its second boot."""
    words = []
    for member in members:
        boot_count = member.boot_id.rpartition(".")[2]
        word = f"{member.number}" if boot_count == "1" else f"{member.number}-{boot_count}"
        words.append(word if member.state == "online" else f"({word})")
    return " ".join(words) or "nobody"
