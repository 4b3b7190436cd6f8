"""Parsing and validation of condition and response files, including type checks of their expressions."""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from covey.config.expressions.expression import parse
from covey.config.expressions.predicate import FieldType, compile_predicate
from covey.config.fields.field_types import Days, Hours, Name
from covey.config.fields.quantities import Duration, between
from covey.config.fields.setting_marks import PUBLIC, Setting
from covey.config.fields.strict_model import StrictModel
from covey.config.loading.conditional_defaults import ConditionalDefaults
from covey.config.loading.error_messages import suggestion_hint, validation_error
from covey.config.loading.findings import Finding, Problem, quoted, render_findings
from covey.config.loading.loader import read_bytes
from covey.config.loading.verbatim import Verbatim
from covey.errors import BadExpression, InvalidFile
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, model_validator

from .built_in_conditions import misspelled_built_in, with_built_in_settings
from .webhooks import WebhookSection

Fields = Mapping[str, FieldType]
Attributes = Mapping[str, Fields | Sequence[Fields]]
"""The attributes available to expressions, by class. If nodes have different versions, a condition must fit one."""

MAX_SAMPLES = 1000
"""Maximum M in `N of M`."""


def _parse_samples(value: Any) -> tuple[int, int]:
    match = re.fullmatch(r"([0-9]{1,4}) of ([0-9]{1,4})", value) if isinstance(value, str) else None
    required, window = (int(match[1]), int(match[2])) if match else (0, 0)
    if not 1 <= required <= window <= MAX_SAMPLES:
        hint = f"write N of M, as in 7 of 10; M is at most {MAX_SAMPLES}"
        raise validation_error("bad_value", f"{quoted(str(value))} is not a valid sample count", hint)
    return required, window


def _validate_topic(text: str) -> str:
    if not re.fullmatch(r"app(\.[A-Za-z0-9_-]+)+", text) or len(text) > 200:
        hint = "write app.NAME, such as app.alarm; other topics are reserved"
        raise validation_error("bad_value", f"{quoted(text)} is not a valid topic", hint)
    return text


def _expand_url(value: Any) -> Any:
    return {"url": value} if isinstance(value, str) else value


class ConditionSection(StrictModel):
    """A condition, evaluated on every node that has the class. A built-in one needs only the settings to change."""

    cls: str = Field(
        alias="class", description="Resource class, or `'*'` for all, with no attributes.", examples=["FileSystem"]
    )
    select: str = Field(default="", description="Expression that selects resources. Default: all.")
    event: str = Field(description="Expression that fires the condition, once.", examples=["'PercentUsed > 90'"])
    rearm: str = Field(default="", description="Expression that re-arms it. Default: `event` is false.")
    lasting: Annotated[Duration, between("1s", "7d")] | None = Field(
        default=None, alias="for", description="How long `event` must stay true."
    )
    samples: Annotated[tuple[int, int], BeforeValidator(_parse_samples)] | None = Field(
        default=None, description="`event` must be true in N of the last M samples: `7 of 10`."
    )
    severity: Literal["critical", "warning", "info"] = Field(default="warning", description="Alert severity.")
    responses: tuple[str, ...] = Field(default=(), description="Names of the responses to run.")
    summary: str = Field(default="", description="One-line description.")


class ResponseSection(StrictModel):
    """A response: run a command, call a webhook, publish an event or write a log line."""

    command: Annotated[Annotated[tuple[Verbatim, ...], Field(min_length=1)] | None, Setting(public="0")] = Field(
        default=None, description="A program and its arguments, run without a shell as the daemon's user."
    )
    webhook: Annotated[WebhookSection, BeforeValidator(_expand_url, WebhookSection | str)] | None = Field(
        default=None, description="An HTTP POST request. A URL alone stands for `{url: URL}`."
    )
    event: Annotated[Annotated[str, AfterValidator(_validate_topic)] | None, PUBLIC] = Field(
        default=None, description="Event topic to publish."
    )
    log: Annotated[Literal["debug", "info", "warning", "error"] | None, PUBLIC] = Field(
        default=None, description="Log level."
    )
    on: Annotated[Literal["fired", "rearmed", "both"], PUBLIC] = Field(
        default="fired", description="Which transitions trigger it. `both` includes `gone` and `not_evaluable`."
    )
    days: Annotated[Days | None, PUBLIC] = Field(default=None, description="Only on these days: `mon-fri`, `sat,sun`.")
    hours: Annotated[Hours | None, PUBLIC] = Field(
        default=None, description="Only during these hours, node local time: `08:00-18:00`."
    )
    deadline: Annotated[Duration, between("1s", "1h"), PUBLIC] = Field(
        default=30.0, description="Timeout of one attempt. A command and its children are then killed. Default 30s."
    )
    retry_for: Annotated[Annotated[Duration, between("0s", "7d")] | None, PUBLIC] = Field(
        default=None, description="How long failures are retried; `0s` for never. Default: 10m for a command, else 1d."
    )
    repeat: Annotated[Annotated[Duration, between("1s", "30d")] | None, PUBLIC] = Field(
        default=None, description="Run it again at this interval while the alert is unresolved. Default: never."
    )
    built_in_conditions: bool = Field(
        default=False, description="Also run it for every built-in condition, including those of future releases."
    )
    summary: Annotated[str, PUBLIC] = Field(default="", description="One-line description.")

    @model_validator(mode="after")
    def _require_one_action(self) -> ResponseSection:
        actions = [name for name in ("command", "webhook", "event", "log") if getattr(self, name) is not None]
        if len(actions) != 1:
            listed = " and ".join(f"'{name}'" for name in actions) or "none"
            hint = "write one of command, webhook, event, log; a condition may have several responses"
            raise validation_error(
                "not_one_way", f"a response needs exactly one action, found {listed}", hint, at_key=True
            )
        return self

    @model_validator(mode="after")
    def _check_reminders(self) -> ResponseSection:
        if self.repeat and self.on == "rearmed":
            message = "'repeat' applies to unresolved alerts, which `on: rearmed` excludes"
            raise validation_error("bad_value", message, "write on: both", at=("repeat",), at_key=True)
        if self.webhook and self.webhook.format == "alertmanager" and not (self.repeat and self.on == "both"):
            message = "Alertmanager needs reminders and resolutions"
            hint = "add `repeat: 1m` and `on: both` to the response"
            raise validation_error("bad_value", message, hint, at=("webhook", "format"))
        if self.webhook and self.webhook.format == "pagerduty" and self.on != "both":
            message = "PagerDuty needs resolutions, or its incidents stay open"
            raise validation_error("bad_value", message, "add `on: both` to the response", at=("webhook", "format"))
        return self


class FileWithConditions(BaseModel, ConditionalDefaults):
    """Base for the files in which a built-in condition needs only the settings to change."""

    @staticmethod
    def with_defaults(data: Any, directory: Path) -> Any:
        return with_built_in_settings(data)


class ConditionsFile(StrictModel, FileWithConditions):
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


def classes_in(data: bytes) -> list[str]:
    """Return the classes that a file refers to, even if the file is invalid."""
    classes: set[str] = set()

    def collect(values: Any, _: Mapping[str, Any]) -> Iterator[Problem]:
        classes.update(
            cls for _, entry in _entries_of(values, "conditions") if isinstance(cls := entry.get("class"), str)
        )
        return iter(())

    read_bytes(data, ConditionsFile, file="", check=collect, literal=True)
    return sorted(classes)


def read_conditions(
    data: bytes, file: str, attributes: Attributes, responses: Collection[str] = (), problems: Sequence[Problem] = ()
) -> tuple[ConditionsFile | None, list[Finding]]:
    """Return the parsed file (None on error) and its findings.

    `responses` names the responses already defined. `${env:NAME}` is not expanded, since all nodes share the file.
    `problems` are reported with their positions, in addition to those found here.
    """
    return read_bytes(
        data,
        ConditionsFile,
        file=file,
        prefix="condition.",
        literal=True,
        context={"attributes": attributes, "responses": responses},
        check=lambda values, context: [*_check_file(values, context), *problems],
    )


def load_conditions(
    data: bytes, file: str, attributes: Attributes, responses: Collection[str] = (), problems: Sequence[Problem] = ()
) -> ConditionsFile:
    """Like `read_conditions`, but raise InvalidFile on error."""
    parsed, findings = read_conditions(data, file, attributes, responses, problems)
    if parsed is None:
        raise InvalidFile(render_findings(findings), findings=[finding.as_dict() for finding in findings])
    return parsed


def _entries_of(values: Any, part: str) -> Iterator[tuple[str, Mapping[str, Any]]]:
    sections = values.get(part) if isinstance(values, Mapping) else None
    for name, section in sections.items() if isinstance(sections, Mapping) else ():
        if isinstance(section, Mapping):
            yield name, section


def _check_file(values: Any, context: Mapping[str, Any]) -> Iterator[Problem]:
    responses = {*context["responses"], *(name for name, _ in _entries_of(values, "responses"))}
    if isinstance(values, Mapping) and not values.get("conditions") and not values.get("responses"):
        yield Problem((), "empty", "the file defines nothing", "write conditions: or responses:")
    yield from condition_problems(dict(_entries_of(values, "conditions")), context["attributes"], responses)


def condition_problems(
    conditions: Mapping[str, Mapping[str, Any]], attributes: Attributes, responses: Collection[str]
) -> Iterator[Problem]:
    """Check conditions, given as the plain data of a file, against the classes and the responses that exist."""
    for name, condition in conditions.items():
        path = ("conditions", name)
        if condition.get("for") is not None and condition.get("samples") is not None:
            yield Problem(
                (*path, "samples"),
                "for_and_samples",
                "'for' and 'samples' are mutually exclusive",
                "remove one of them",
            )
        cls = condition.get("class")
        if cls is None and (meant := misspelled_built_in(name)):
            message = f"there is no built-in condition {quoted(name)}"
            yield Problem(path, "bad_value", message, f"did you mean {meant}?", at_key=True)
        declared: Fields | Sequence[Fields] | None = attributes.get(cls) if isinstance(cls, str) else None
        if cls == "*":
            declared = {}
        if isinstance(cls, str) and declared is None:
            message = f"no node has a class {quoted(cls)}"
            yield Problem((*path, "class"), "unknown_class", message, suggestion_hint(cls, attributes))
        versions: Sequence[Fields | None] = declared if isinstance(declared, Sequence) else [declared]
        yield from min((list(_check_expressions(path, condition, fields)) for fields in versions), key=len, default=[])
        response_names = condition.get("responses")
        for index, response in enumerate(response_names if isinstance(response_names, list) else ()):
            if isinstance(response, str) and response not in responses:
                message = f"there is no response {quoted(response)}"
                hint = suggestion_hint(response, responses) or "define it here, under responses:"
                yield Problem((*path, "responses", index), "unknown_response", message, hint)


def _check_expressions(path: tuple[str, ...], condition: Mapping[str, Any], fields: Fields | None) -> Iterator[Problem]:
    for key in ("select", "event", "rearm"):
        text = condition.get(key)
        if isinstance(text, str) and (text or key == "event"):
            yield from _check_expression((*path, key), text, fields, previous=key != "select")


def _check_expression(path: tuple[str, ...], text: str, fields: Fields | None, previous: bool) -> Iterator[Problem]:
    try:
        if fields is None:
            parse(text)
        else:
            compile_predicate(text, fields, "attribute", previous)
    except BadExpression as error:
        details = error.details
        within = (details["at"], details["width"]) if "at" in details else None
        yield Problem(path, "bad_expression", details.get("said", error.message), error.hint, within=within)
