"""What the workers have written down about their jobs, and the promises that are judged by it."""

import time
from collections import defaultdict
from pathlib import Path
from typing import Literal

Event = Literal["started", "returned", "confirmed"]
"""The handler has begun, the handler has ended, or the queue has told the worker that it accepted the result."""


def format_record(event: Event, job: int) -> bytes:
    """Return a line for the file. All processes of a host share the monotonic clock."""
    return f"{event} {job} {time.monotonic()}\n".encode()


class Records:
    """Follows the file to which all workers append. A job is known by the number in its body."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._offset = 0
        self._times: dict[str, dict[int, list[float]]] = defaultdict(dict)
        path.touch()

    def read(self, event: Event) -> dict[int, list[float]]:
        """Return the times of an event for each job that has had it."""
        with self.path.open("rb") as file:
            file.seek(self._offset)
            lines, newline, _ = file.read().rpartition(b"\n")
        self._offset += len(lines + newline)
        for line in lines.decode().splitlines():
            kind, job, moment = line.split()
            self._times[kind].setdefault(int(job), []).append(float(moment))
        return self._times[event]

    def find_repeated(self) -> list[int]:
        return [job for job, times in self.read("started").items() if len(times) > 1]

    def find_violations(self, added: set[int]) -> list[str]:
        """Judge the records of an empty queue. `added` has the jobs whose `put` has returned."""
        starts = self.read("started")
        violations = [f"job {job} was lost" for job in sorted(added - self.read("returned").keys())]
        for job, confirmations in self.read("confirmed").items():
            if len(confirmations) > 1:
                violations.append(f"job {job} was completed at each of {confirmations}")
            if max(starts[job]) > min(confirmations):
                violations.append(f"job {job} started at {starts[job]}, but was completed at {confirmations}")
        return violations
