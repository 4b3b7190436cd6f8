"""Runs episodes until the time is up, and shortens the steps of each new kind of violation.

An episode starts four nodes with failover services, declared resources, alerts, backups and clients. It draws its
steps from only a few themes, because almost no promise could be checked with all kinds of fault at once. Seven episodes
in eight run in one process on a virtual clock, and the eighth has real daemons. None needs root.

A violation is printed with its seed and its remaining steps, and its logs are kept in `.venv/explore/`.
`make explore SEED=40 DURATION=0` runs only that seed, `OPTIONS='--replay FILE'` runs the steps in a file, and
`OPTIONS=--help` lists the other options. A seed fixes the steps but not the scheduling of threads, so a race may need
several replays. On an overloaded host the virtual clock falls behind the real one, which can make a long poll lose its
response.
"""

import argparse
import faulthandler
import itertools
import multiprocessing
import os
import random
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence, Set
from concurrent.futures import BrokenExecutor, ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

from .episode import run_episode
from .known import KNOWN_FAULTS
from .sites import SITES
from .steps import KINDS, Step, draw_steps, parse_steps
from .world import Violation

STEPS_PER_EPISODE = 20
DAEMON_EPISODE_INTERVAL = 8
"""One seed in this many runs on real daemons."""

EPISODE_TIMEOUT_SECONDS = 1800
SHORTEN_SECONDS = 300.0
"""The default time for shortening the steps of one violation."""


class Episode(NamedTuple):
    name: str
    site: str
    steps: Sequence[Step]


def episode_of(seed: int, included: Sequence[str] = ()) -> Episode:
    """Draw an episode, and add one step of each `included` kind that works on its site."""
    site = "daemons" if seed % DAEMON_EPISODE_INTERVAL == DAEMON_EPISODE_INTERVAL - 1 else "inline"
    steps, rng = draw_steps(seed, site, STEPS_PER_EPISODE), random.Random(seed)
    for name in included:
        if KINDS[name].site in (None, site):
            steps.insert(rng.randint(0, len(steps)), KINDS[name].draw(rng))
    return Episode(f"seed-{seed}", site, steps)


def run_isolated(site: str, steps: Sequence[Step], logs: Path, wanted: Set[str] = frozenset()) -> list[Violation]:
    """Run an episode in a process of its own, since it replaces clocks and system calls, and its clients may leak."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([run_episode.__module__])
    with ProcessPoolExecutor(1, context) as process:
        try:
            return process.submit(_run_with_time_limit, site, steps, logs, wanted).result()
        except BrokenExecutor:
            return [Violation("process-died", "the episode's process has crashed or hung", len(steps))]


def _run_with_time_limit(site: str, steps: Sequence[Step], logs: Path, wanted: Set[str]) -> list[Violation]:
    faulthandler.enable()
    faulthandler.dump_traceback_later(EPISODE_TIMEOUT_SECONDS, exit=True)
    return run_episode(site, steps, logs, wanted)


def shorten(steps: Sequence[Step], reproduces: Callable[[list[Step]], bool], seconds: float) -> list[Step]:
    """Remove ever smaller runs of steps, as long as the rest `reproduces` the violation and there is time."""
    kept, deadline = list(steps), time.monotonic() + seconds
    size = len(kept)
    while size > 1:
        size = (size + 1) // 2
        start = 0
        while start < len(kept) and time.monotonic() < deadline:
            candidate = kept[:start] + kept[start + size :]
            if candidate and reproduces(candidate):
                kept = candidate
            else:
                start += size
    return kept


def describe(episode: Episode, violation: Violation, steps: Sequence[Step]) -> str:
    """Return a report that is also a file for `--replay`."""
    detail = " ".join(violation.detail.split())
    return "\n".join([f"# {violation.kind}: {detail}", f"# {episode.name}, site {episode.site}", *map(str, steps), ""])


class Exploration:
    """Counts the violations of many episodes, and keeps the logs of those with an unknown one in `output`."""

    def __init__(self, output: Path) -> None:
        self.output = output
        self.episodes = Counter[str]()
        self.counts = Counter[str]()
        self.unknown: dict[str, tuple[Episode, Violation]] = {}

    def run(self, episodes: Iterator[Episode], workers: int) -> None:
        def work() -> None:
            for episode in episodes:
                self._run_one(episode)

        with ThreadPoolExecutor(workers) as threads:
            for result in [threads.submit(work) for _ in range(workers)]:
                result.result()

    def _run_one(self, episode: Episode) -> None:
        logs, started_at = self.output / episode.name, time.monotonic()
        violations = run_isolated(episode.site, episode.steps, logs)
        self.episodes[episode.site] += 1
        self.counts.update(violation.kind for violation in violations)
        unknown = [violation for violation in violations if violation.kind not in KNOWN_FAULTS]
        known = "".join(f"; known: {violation.kind}" for violation in violations if violation not in unknown)
        print(f"{episode.name} ({episode.site}, {time.monotonic() - started_at:.0f} s){known}", flush=True)
        for violation in unknown:
            print(f"  NEW {violation.kind}: {violation.detail}", flush=True)
            self.unknown.setdefault(violation.kind, (episode, violation))
        if not unknown:
            shutil.rmtree(logs)

    def report(self, shorten_seconds: float) -> None:
        print(f"\nepisodes: {dict(self.episodes)}")
        print(f"known faults found: {len(self.counts.keys() & KNOWN_FAULTS)} of {len(KNOWN_FAULTS)}")
        for kind, count in sorted(self.counts.items()):
            print(f"{count:5} {kind}{'' if kind in KNOWN_FAULTS else '  (new)'}")
        for episode, violation in self.unknown.values():
            self._report_unknown(episode, violation, shorten_seconds)
        print(
            f"\nnew kinds of violation: {len(self.unknown) or 'none'}; tests/explore/known.py describes the known ones"
        )

    def _report_unknown(self, episode: Episode, violation: Violation, shorten_seconds: float) -> None:
        def reproduces(steps: list[Step]) -> bool:
            violations = run_isolated(episode.site, steps, self.output / "shortening", {violation.kind})
            return any(each.kind == violation.kind for each in violations)

        steps = shorten(episode.steps[: violation.steps_begun], reproduces, shorten_seconds)
        path = self.output / f"{violation.kind.replace('/', '.')}.steps"
        path.write_text(describe(episode, violation, steps))
        print(f"\n{path.read_text()}logs: {self.output / episode.name}")
        print(f"replay: make explore OPTIONS='--site {episode.site} --replay {path}'", flush=True)


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make explore", description=__doc__)
    parser.add_argument("--seed", type=int, help="the first episode's seed (default: random)")
    parser.add_argument("--duration", type=float, default=600, help="seconds after which no further episode begins")
    parser.add_argument("--workers", type=int, default=len(os.sched_getaffinity(0)), help="concurrent episodes")
    parser.add_argument("--shorten", type=float, default=SHORTEN_SECONDS, help="seconds for shortening each failure")
    drawn = [name for name, kind in KINDS.items() if kind.weight]
    parser.add_argument("--include", nargs="+", default=(), choices=drawn, metavar="STEP", help="add to each episode")
    parser.add_argument("--replay", type=Path, help="run the steps in this file instead")
    parser.add_argument("--site", choices=SITES, default="inline", help="where --replay runs them")
    parser.add_argument("--output", type=Path, default=Path(".venv/explore"), help="the directory for failures")
    return parser.parse_args()


def main() -> int:
    arguments = _parse_arguments()
    exploration = Exploration(arguments.output)
    if arguments.replay:
        try:
            steps = parse_steps(arguments.replay.read_text())
        except (OSError, ValueError) as error:
            sys.exit(f"cannot replay {arguments.replay}: {error}")
        exploration.run(iter([Episode("replay", arguments.site, steps)]), 1)
        return int(bool(exploration.counts))
    first = random.randrange(10**6) if arguments.seed is None else arguments.seed
    deadline = time.monotonic() + arguments.duration
    seeds = itertools.takewhile(lambda seed: seed == first or time.monotonic() < deadline, itertools.count(first))
    exploration.run(map(partial(episode_of, included=arguments.include), seeds), arguments.workers)
    exploration.report(arguments.shorten)
    return int(bool(exploration.unknown))


if __name__ == "__main__":
    sys.exit(main())
