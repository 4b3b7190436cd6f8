"""Runs the real `covey` command while the event loop goes on."""

import asyncio
import json
import os
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from covey.testing import fork_server_for

PROMPT = "[y/N]"
POLL_SECONDS = 0.1

TIMEOUT_SECONDS = 45
"""The `--timeout` of each command."""

INTERRUPT_AFTER_SECONDS = 90
"""A command's own timer runs in real time, so on a virtual clock the explorer ends it, as an operator would."""

TIMED_OUT = 7
UNCERTAIN_EXIT_CODES = (6, TIMED_OUT, 9)
"""The cluster was unavailable or did not respond, so the command may or may not have taken effect."""


@dataclass(frozen=True)
class Outcome:
    """The result of a command with `-o json`. `stderr` has its prompt, if it asked."""

    code: int
    stdout: str
    stderr: str

    @property
    def _document(self) -> dict[str, Any]:
        _, brace, rest = self.stdout.partition("{")  # A prompt leaves a space before the document.
        return dict(json.JSONDecoder().raw_decode(brace + rest)[0]) if brace else {}

    @property
    def data(self) -> Any:
        return self._document.get("data")

    @property
    def warnings(self) -> list[str]:
        return list(self._document.get("warnings", ()))

    @property
    def error(self) -> dict[str, str]:
        return dict(self._document.get("error", {}))

    @property
    def is_uncertain(self) -> bool:
        return self.code in UNCERTAIN_EXIT_CODES

    @property
    def is_refused(self) -> bool:
        """Whether the command says that it did nothing."""
        return self.code not in (0, 1) and not self.is_uncertain


async def run_command(
    words: Sequence[str],
    environment: Mapping[str, str],
    directory: Path,
    at_prompt: Callable[[], Awaitable[object]] | None = None,
) -> Outcome:
    """Run `covey WORDS`. With `at_prompt`, it has a terminal, and its question is confirmed once that has returned.

    The words `< FILE` make that file its standard input instead, and then it cannot ask.
    """
    with ExitStack() as stack:
        stdout, stderr = (stack.enter_context(tempfile.TemporaryFile()) for _ in range(2))
        keyboard = stdin = None
        if "<" in words:
            index = words.index("<")
            stdin = stack.enter_context((directory / words[index + 1]).open("rb"))
            words = [*words[:index], *words[index + 2 :]]
        elif at_prompt is not None:
            keyboard, stdin = (stack.enter_context(os.fdopen(end, "r+b", buffering=0)) for end in os.openpty())
        argv = ["covey", "-o", "json", "--timeout", f"{TIMEOUT_SECONDS}s", *words]
        process = fork_server_for(words).start(argv, environment, stdout, stderr, directory, input=stdin)
        stack.callback(process.wait)
        stack.callback(process.kill)
        remaining_seconds = float(INTERRUPT_AFTER_SECONDS)
        while process.poll() is None:
            remaining_seconds -= POLL_SECONDS
            if remaining_seconds < 0:
                return Outcome(TIMED_OUT, "", _read(stderr))
            if at_prompt is not None and keyboard is not None and PROMPT in _read(stderr):
                await at_prompt()
                keyboard.write(b"y\n")
                at_prompt = None
            await asyncio.sleep(POLL_SECONDS)
        return Outcome(process.wait(), _read(stdout), _read(stderr))


def _read(file: IO[bytes]) -> str:
    """Read a file without moving the offset at which the command writes."""
    return os.pread(file.fileno(), os.fstat(file.fileno()).st_size, 0).decode(errors="replace")
