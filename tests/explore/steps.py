"""Steps as data: how they are declared, drawn from a seed, printed and read back.

A step is drawn without looking at the cluster, and does nothing if it does not apply. A seed therefore always gives the
same steps, and any part of them can be replayed.
"""

import json
import random
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

Choices = Sequence[Any] | Callable[[random.Random], Any]

PAUSES_SECONDS = (1, 1, 1, 3, 3, 3, 10, 10, 20, 75)
MAX_PAUSE_SECONDS = {"inline": 75, "daemons": 10}


@dataclass(frozen=True)
class Step:
    name: str
    arguments: Mapping[str, Any]

    def __str__(self) -> str:
        words = [f"{key}={shlex.quote(_to_text(value))}" for key, value in self.arguments.items()]
        return " ".join([self.name, *words])


@dataclass(frozen=True)
class StepKind:
    """`commands` are those that it runs, and `site` is the only kind of site on which it works, if there is one."""

    method: Callable[..., Any]
    theme: str
    weight: float
    site: str | None
    commands: tuple[str, ...]
    parameters: Mapping[str, Choices]

    def draw(self, rng: random.Random) -> Step:
        arguments = {
            name: choices(rng) if callable(choices) else rng.choice(choices)
            for name, choices in self.parameters.items()
        }
        return Step(self.method.__name__, arguments)


KINDS: dict[str, StepKind] = {}


def step[Method: Callable[..., Any]](
    theme: str, *, weight: float = 1.0, site: str | None = None, commands: Iterable[str] = (), **parameters: Choices
) -> Callable[[Method], Method]:
    """Declare a method of an area as a step. Each further keyword gives the values of one of its parameters."""

    def register(method: Method) -> Method:
        assert method.__name__ not in KINDS, f"there are two steps named {method.__name__}"
        KINDS[method.__name__] = StepKind(method, theme, weight, site, tuple(commands), parameters)
        return method

    return register


def draw_steps(seed: int, site: str, count: int) -> list[Step]:
    """Draw `count` steps from a few themes, with pauses between them.

    A fault excuses much, so a mix of all themes would hide what an edit or a client does wrong by itself.
    """
    rng = random.Random(seed)
    kinds = [kind for kind in KINDS.values() if kind.site in (None, site)]
    all_themes = sorted({kind.theme for kind in kinds} - {"any"})
    themes = {"any", *rng.sample(all_themes, rng.randint(2, 4))}
    if site == "daemons":
        themes |= {kind.theme for kind in kinds if kind.site == site}
    kinds = [kind for kind in kinds if kind.theme in themes and kind.weight]
    pauses = [seconds for seconds in PAUSES_SECONDS if seconds <= MAX_PAUSE_SECONDS[site]]
    steps = []
    for kind in rng.choices(kinds, [kind.weight for kind in kinds], k=count):
        steps.append(kind.draw(rng))
        if rng.random() < 0.5:
            steps.append(Step("wait", {"seconds": rng.choice(pauses)}))
    return steps


def parse_steps(text: str) -> list[Step]:
    """Read printed steps, one on each line. `#` begins a comment."""
    steps = []
    for line in text.splitlines():
        if words := shlex.split(line, comments=True):
            pairs = [word.partition("=") for word in words[1:]]
            arguments = {key: _from_text(value) for key, _, value in pairs}
            if words[0] not in KINDS:
                raise ValueError(f"there is no step named {words[0]!r}")
            if arguments.keys() != KINDS[words[0]].parameters.keys():
                raise ValueError(f"the step {words[0]} takes: {', '.join(KINDS[words[0]].parameters) or 'nothing'}")
            steps.append(Step(words[0], arguments))
    return steps


def _to_text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def _from_text(text: str) -> Any:
    with suppress(ValueError):
        return json.loads(text)
    return text
