"""Parsing and validation of condition and response files, including type checks of their expressions."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, model_validator

from ..errors import BadExpression, InvalidFile
from .expressions.expression import parse
from .expressions.predicate import FieldType, compile_predicate
from .fields.field_types import Days, Hours, Name
from .fields.quantities import Duration, between, format_seconds, validate_duration
from .loading.error_locator import Problem
from .loading.error_messages import suggestion_hint, validation_error
from .loading.findings import Finding, quoted, render_findings
from .loading.loader import read_bytes
from .loading.verbatim import Verbatim

Fields = Mapping[str, FieldType]
Attributes = Mapping[str, Fields | Sequence[Fields]]
"""The attributes available to expressions, by class. If nodes have different versions, a condition must fit one."""

MOST_SAMPLES = 1000
"""Maximum M in `N of M`."""


def _samples(written: Any) -> tuple[int, int]:
    found = re.fullmatch(r"([0-9]{1,4}) of ([0-9]{1,4})", written) if isinstance(written, str) else None
    wanted, last = (int(found[1]), int(found[2])) if found else (0, 0)
    if not 1 <= wanted <= last <= MOST_SAMPLES:
        hint = f"write N of M, as in 7 of 10; M is at most {MOST_SAMPLES}"
        raise validation_error("bad_value", f"{quoted(str(written))} is not a valid sample count", hint)
    return wanted, last


def _topic(text: str) -> str:
    if not re.fullmatch(r"app(\.[A-Za-z0-9_-]+)+", text) or len(text) > 200:
        hint = "write app.NAME, such as app.alarm; other topics are reserved"
        raise validation_error("bad_value", f"{quoted(text)} is not a valid topic", hint)
    return text


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class ConditionSection(_Section):
    """A condition, evaluated on every node that has the class."""

    cls: str = Field(
        alias="class", description="Resource class, or `'*'` for all, with no attributes.", examples=["FileSystem"]
    )
    select: str = Field(default="", description="Expression that selects resources. Default: all.")
    event: str = Field(description="Expression that fires the condition, once.", examples=["'PercentUsed > 90'"])
    rearm: str = Field(default="", description="Expression that re-arms it. Default: `event` is false.")
    lasting: Annotated[Duration, between("1s", "7d")] | None = Field(
        default=None, alias="for", description="How long `event` must stay true."
    )
    samples: Annotated[tuple[int, int], BeforeValidator(_samples)] | None = Field(
        default=None, description="`event` must be true in N of the last M samples: `7 of 10`."
    )
    severity: Literal["critical", "warning", "info"] = Field(default="warning", description="Alert severity.")
    responses: tuple[str, ...] = Field(default=(), description="Names of the responses to run.")
    summary: str = Field(default="", description="One-line description.")


class ResponseSection(_Section):
    """A response: run a command, publish an event or write a log line."""

    command: Annotated[tuple[Verbatim, ...], Field(min_length=1)] | None = Field(
        default=None, description="A program and its arguments, run without a shell as the daemon's user."
    )
    event: Annotated[str, AfterValidator(_topic)] | None = Field(default=None, description="Event topic to publish.")
    log: Literal["debug", "info", "warning", "error"] | None = Field(default=None, description="Log level.")
    on: Literal["fired", "rearmed", "both"] = Field(
        default="fired", description="Which transitions trigger it. `both` includes `gone` and `not_evaluable`."
    )
    days: Days | None = Field(default=None, description="Only on these days: `mon-fri`, `sat,sun`.")
    hours: Hours | None = Field(default=None, description="Only during these hours, node local time: `08:00-18:00`.")
    deadline: Annotated[Duration, between("1s", "1h")] = Field(
        default=30.0, description="Timeout after which the command and its children are killed. Default 30s."
    )
    summary: str = Field(default="", description="One-line description.")

    @model_validator(mode="after")
    def _one_way(self) -> ResponseSection:
        ways = [name for name in ("command", "event", "log") if getattr(self, name) is not None]
        if len(ways) != 1:
            said = " and ".join(f"'{name}'" for name in ways) or "none"
            hint = "write one of command, event, log; a condition may have several responses"
            raise validation_error(
                "not_one_way", f"a response needs exactly one action, found {said}", hint, at_key=True
            )
        return self


class ConditionsFile(_Section):
    """A file of conditions and responses."""

    covey: Literal[1] = Field(description="Version of this format.", examples=[1])
    conditions: dict[Name, ConditionSection] = Field(default={}, description="Conditions by name.")
    responses: dict[Name, ResponseSection] = Field(default={}, description="Responses by name.")

    def plain(self, part: Literal["conditions", "responses"]) -> dict[str, dict[str, Any]]:
        """Return one section's definitions as plain data, with durations in seconds."""
        sections: Mapping[str, BaseModel] = getattr(self, part)
        return {name: stored_form(section) for name, section in sections.items()}


def stored_form(definition: BaseModel) -> dict[str, Any]:
    """Return a condition or response as the registry stores it."""
    return definition.model_dump(mode="json", by_alias=True, exclude_defaults=True)


def written_form(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored condition or response as it is written in a file."""
    written = dict(stored)
    for key in stored.keys() & {"for", "deadline"}:
        short = format_seconds(stored[key])
        written[key] = short if validate_duration(short) == stored[key] else f"{stored[key]}s"
    if "samples" in stored:
        written["samples"] = "{} of {}".format(*stored["samples"])
    return written


def classes_in(data: bytes) -> list[str]:
    """Return the classes that a file refers to, even if the file is invalid."""
    found: set[str] = set()

    def look(values: Any, _: Mapping[str, Any]) -> Iterator[Problem]:
        found.update(cls for _, one in _sections(values, "conditions") if isinstance(cls := one.get("class"), str))
        return iter(())

    read_bytes(data, ConditionsFile, file="", check=look, literal=True)
    return sorted(found)


def read_conditions(
    data: bytes, file: str, attributes: Attributes, responses: Collection[str] = ()
) -> tuple[ConditionsFile | None, list[Finding]]:
    """Return the parsed file (None on error) and its findings.

    `responses` names the responses already defined. `${env:NAME}` is not expanded, since all nodes share the file.
    """
    return read_bytes(
        data,
        ConditionsFile,
        file=file,
        prefix="condition.",
        literal=True,
        context={"attributes": attributes, "responses": responses},
        check=_check,
    )


def load_conditions(data: bytes, file: str, attributes: Attributes, responses: Collection[str] = ()) -> ConditionsFile:
    """Like `read_conditions`, but raise InvalidFile on error."""
    found, findings = read_conditions(data, file, attributes, responses)
    if found is None:
        raise InvalidFile(render_findings(findings), findings=[finding.as_dict() for finding in findings])
    return found


def _sections(values: Any, part: str) -> Iterator[tuple[str, Mapping[str, Any]]]:
    sections = values.get(part) if isinstance(values, Mapping) else None
    for name, section in sections.items() if isinstance(sections, Mapping) else ():
        if isinstance(section, Mapping):
            yield name, section


def _check(values: Any, context: Mapping[str, Any]) -> Iterator[Problem]:
    responses = {*context["responses"], *(name for name, _ in _sections(values, "responses"))}
    if isinstance(values, Mapping) and not values.get("conditions") and not values.get("responses"):
        yield Problem((), "empty", "the file defines nothing", "write conditions: or responses:")
    yield from condition_problems(dict(_sections(values, "conditions")), context["attributes"], responses)


def condition_problems(
    conditions: Mapping[str, Mapping[str, Any]], attributes: Attributes, responses: Collection[str]
) -> Iterator[Problem]:
    """Check conditions, given as the plain data of a file, against the classes and the responses that exist."""
    for name, one in conditions.items():
        at = ("conditions", name)
        if one.get("for") is not None and one.get("samples") is not None:
            yield Problem(
                (*at, "samples"), "for_and_samples", "'for' and 'samples' are mutually exclusive", "remove one of them"
            )
        cls = one.get("class")
        known: Fields | Sequence[Fields] | None = attributes.get(cls) if isinstance(cls, str) else None
        if cls == "*":
            known = {}
        if isinstance(cls, str) and known is None:
            text = f"no node has a class {quoted(cls)}"
            yield Problem((*at, "class"), "unknown_class", text, suggestion_hint(cls, attributes))
        versions: Sequence[Fields | None] = known if isinstance(known, Sequence) else [known]
        yield from min((list(_expressions(at, one, fields)) for fields in versions), key=len, default=[])
        named = one.get("responses")
        for position, response in enumerate(named if isinstance(named, list) else ()):
            if isinstance(response, str) and response not in responses:
                text = f"there is no response {quoted(response)}"
                near = suggestion_hint(response, responses) or "define it here, under responses:"
                yield Problem((*at, "responses", position), "unknown_response", text, near)


def _expressions(at: tuple[str, ...], condition: Mapping[str, Any], known: Fields | None) -> Iterator[Problem]:
    for key in ("select", "event", "rearm"):
        written = condition.get(key)
        if isinstance(written, str) and (written or key == "event"):
            yield from _expression((*at, key), written, known, previous=key != "select")


def _expression(at: tuple[str, ...], text: str, known: Fields | None, previous: bool) -> Iterator[Problem]:
    try:
        if known is None:
            parse(text)
        else:
            compile_predicate(text, known, "attribute", previous)
    except BadExpression as wrong:
        details = wrong.details
        within = (details["at"], details["width"]) if "at" in details else None
        yield Problem(at, "bad_expression", details.get("said", wrong.message), wrong.hint, within=within)
