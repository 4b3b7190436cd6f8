"""Says what a replay has done, and refuses one that would test nothing. Pure: no I/O."""

from collections import Counter
from dataclasses import dataclass, field

from covey.bus.messages import topic_matches
from covey.errors import Refused

from .failures import FailureComparison
from .outcomes import Difference
from .senders import Program
from .steps import CallStep, EventStep, Plan, Step

BODIES_HINT = "record with `covey tap --write FILE`, as an admin; `covey tap snap` keeps only bodies up to 64 KiB"


@dataclass
class Report:
    """What a replay has done of its `plan`. The `streams` are among the `calls`."""

    plan: Plan = field(default_factory=Plan)
    calls: int = 0
    streams: int = 0
    events: int = 0
    jobs: int = 0
    differences: list[Difference] = field(default_factory=list)
    failures: FailureComparison = field(default_factory=FailureComparison)

    @property
    def has_failed(self) -> bool:
        """Whether the program has done worse or otherwise than in the recording."""
        return bool(self.differences or self.failures.new)

    @property
    def is_partial(self) -> bool:
        """Whether something that was sent to the program has not been repeated, or not been compared in full."""
        return bool(self.plan.skipped or self.plan.skipped_jobs or self.plan.events_without_body or self.streams)

    def describe(self) -> str:
        """Return the counts as one line."""
        plan = self.plan
        text = f"calls: {self.calls} repeated, {len(self.differences)} different, {plan.skipped.total()} skipped"
        if plan.skipped:
            text += f" ({_describe_reasons(plan.skipped)})"
        text += f"; jobs: {self.jobs}"
        if plan.skipped_jobs:
            text += f", and {plan.skipped_jobs.total()} skipped ({_describe_reasons(plan.skipped_jobs)})"
        text += f"; events: {self.events}"
        if plan.events_without_body:
            text += f", and {plan.events_without_body} skipped without a body"
        if self.failures.new or self.failures.recorded_count:
            text += f"; failures: {len(self.failures.new)} new, {self.failures.recorded_count} as recorded"
        if self.streams:
            text += f"; streams compared only by their length and error: {self.streams}"
        if plan.other_services:
            text += f"; called, but not served by the program: {', '.join(sorted(plan.other_services))}"
        if plan.lacks_bodies:
            text += f"; to get all bodies, {BODIES_HINT}"
        return text


def _describe_reasons(skipped: Counter[str]) -> str:
    return ", ".join(f"{count} {reason}" for reason, count in sorted(skipped.items()))


def require_input(plan: Plan, program: Program) -> None:
    """Raise Refused if a replay would pass although it has tested nothing."""
    if any(isinstance(step, CallStep) for step in plan.steps):
        return
    if not plan.skipped and any(_reaches(step, program) for step in plan.steps):
        return
    if plan.lacks_bodies:
        raise Refused("the recording lacks the bodies that a replay needs", BODIES_HINT)
    if plan.skipped:
        raise Refused(f"no recorded call can be repeated: {_describe_reasons(plan.skipped)}")
    if plan.skipped_jobs:
        raise Refused(f"no recorded job can be repeated: {_describe_reasons(plan.skipped_jobs)}")
    services = ", ".join(sorted(program.services)) or "none"
    message = f"the recording has no call, job or event for the program (its services: {services})"
    raise Refused(message, "`covey tap read FILE --pairs` shows the recorded calls")


def _reaches(step: Step, program: Program) -> bool:
    if isinstance(step, EventStep):
        return any(topic_matches(pattern, step.record.topic) for pattern in program.patterns)
    return True
