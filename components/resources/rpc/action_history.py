"""This node's queued, running and recent actions, held in memory. Argument values are never kept."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from ....bus import wall_clock
from ....bus.rpc.wakeups import Signal
from ....config.known_secrets import REDACTED
from ....controllers.schema.sensitive_values import redact_value
from ....errors import Cancelled, CoveyError, Timeout
from ..messages import ChangeOne, ChangeState

MOST_FINISHED = 200
"""Finished actions kept per node."""

PROGRESS_KEPT = 100
"""Progress reports kept per action."""

LARGEST_RESULT = 16 * 1024
"""Bytes of a result, or of an error message, that are kept."""

MOST_WARNINGS = 10
"""Warnings kept per action."""


class Run:
    """One run of an action. `summary` is what clients see."""

    def __init__(self, node: int, change: ChangeOne, who: str, uid: int, state: ChangeState) -> None:
        self.state = state
        self.summary: dict[str, Any] = {
            "run": change.run,
            "class": change.cls,
            "id": change.id,
            "key": state.key,
            "node": node,
            "action": change.action,
            "state": "queued",
            "who": who,
            "uid": uid,
            "submitted": _now(),
            "started": None,
            "ended": None,
            "progress": None,
            "result": None,
            "error": None,
            "warnings": [],
        }
        self._reports: deque[dict[str, Any]] = deque(maxlen=PROGRESS_KEPT)
        self._count = 0
        self._changed = Signal()

    @property
    def finished(self) -> bool:
        """Whether the outcome is known."""
        return self.summary["ended"] is not None

    def begin(self, state: ChangeState) -> None:
        """Record that the action was sent to its controller."""
        self.state = state
        self._update(state="running", started=_now())

    def cancelling(self) -> None:
        """Record that the controller was asked to cancel the action."""
        if not self.finished:
            self._update(state="cancelling")

    def report(self, reports: Iterable[Mapping[str, Any]]) -> None:
        """Record progress."""
        for report in reports:
            self._count += 1
            self._reports.append({"number": self._count, **report})
            self._update(progress=dict(report))

    def end(self, outcome: Mapping[str, Any] | CoveyError) -> None:
        """Record the reply to the caller, without its secrets."""
        if isinstance(outcome, CoveyError):
            state = {Cancelled.code: "cancelled", Timeout.code: "timeout"}.get(outcome.code, "failed")
            message, hint = (str(text)[: LARGEST_RESULT // 2] for text in (outcome.message, outcome.hint))
            self._update(state=state, ended=_now(), error={"code": outcome.code, "message": message, "hint": hint})
            return
        fields = {field.name: field for field in self.state.result}
        result: dict[str, Any] | None = {
            name: REDACTED if name in outcome.get("secret_fields", ()) else redact_value(value, fields.get(name))
            for name, value in outcome["result"].items()
        }
        warnings = outcome["warnings"][:MOST_WARNINGS]
        if len(msgspec.msgpack.encode(result)) > LARGEST_RESULT:
            result = None
            warnings.append(f"the result exceeds {LARGEST_RESULT // 1024} KiB and was not kept")
        self._update(state="done", ended=_now(), result=result, warnings=warnings)

    async def follow(self, after: int | None, wait: float) -> dict[str, Any]:
        """Wait for the end, or for progress reports numbered above `after`. Return the summary with those `reports`."""
        await self._changed.until(lambda: self.finished or (after is not None and self._count > after), wait)
        return {**self.summary, "reports": [one for one in self._reports if one["number"] > (after or 0)]}

    def _update(self, **fields: Any) -> None:
        self.summary |= fields
        self._changed.notify()


class ActionHistory:
    """The runs by id, in the order of submission."""

    def __init__(self) -> None:
        self.runs: dict[str, Run] = {}
        self._finished: deque[str] = deque()

    def end(self, run: str, outcome: Mapping[str, Any] | CoveyError) -> None:
        """Record the outcome of a run, if it was accepted, and forget the oldest finished one beyond the limit."""
        if run in self.runs:
            self.runs[run].end(outcome)
            self._finished.append(run)
            if len(self._finished) > MOST_FINISHED:
                del self.runs[self._finished.popleft()]


def newest(summaries: Iterable[dict[str, Any]], limit: int) -> list[dict[str, Any]]:
    """Return all unfinished runs and the `limit` most recently finished ones, in the order of submission."""
    found = list(summaries)
    finished = sorted((one for one in found if one["ended"]), key=lambda one: one["ended"])
    dropped = {id(one) for one in finished[: max(len(finished) - limit, 0)]}
    return sorted((one for one in found if id(one) not in dropped), key=lambda one: one["submitted"])


def _now() -> str:
    return wall_clock.now().isoformat(timespec="milliseconds").replace("+00:00", "Z")
