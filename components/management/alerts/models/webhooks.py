"""The model of a `webhook` response. No message quotes a URL or a header's value, because either may be a secret."""

import json
import re
from collections.abc import Mapping
from typing import Annotated, Any, Literal, Self
from urllib.parse import urlsplit

from covey.config.fields.field_types import SECRET_FILE_HINT, is_file_reference
from covey.config.fields.setting_marks import PUBLIC, Setting
from covey.config.fields.strict_model import StrictModel
from covey.config.loading.error_messages import suggestion_hint, validation_error
from covey.config.loading.findings import quoted
from covey.config.loading.verbatim import KeepText
from pydantic import AfterValidator, BeforeValidator, Field, WithJsonSchema, model_validator

from .body_templates import FIELDS, FORM, JSON, PLACEHOLDER, template_text

MAX_TEXT_CHARACTERS = 8192
"""Maximum length of a URL or a header's value."""

MAX_TEMPLATE_CHARACTERS = 16_384
MAX_HEADERS = 32

PAGERDUTY_URL = "https://events.pagerduty.com/v2/enqueue"

_CREDENTIAL_HEADERS = ("authorization", "proxy-authorization", "cookie")
_RESERVED_HEADERS = ("content-type", "content-length", "transfer-encoding", "connection")
_HEADER_NAME = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,200}")
_LONG_WORD = re.compile(r"[\w-]{20,}")
_FOREIGN_PLACEHOLDER = re.compile(r"\{\{\s*[.$]?[A-Za-z_][\w.@]*\s*\}\}|\{\s+[A-Za-z_][\w.@]*\s+\}")

_FILE_SCHEMA = {
    "type": "object",
    "properties": {"file": {"type": "string"}},
    "required": ["file"],
    "additionalProperties": False,
}
_TEXT_OR_FILE_SCHEMA = WithJsonSchema({"anyOf": [{"type": ["string", "number", "boolean"]}, _FILE_SCHEMA]})


def url_problem(url: str) -> str:
    """Return why a URL cannot be used, or ""."""
    if len(url) > MAX_TEXT_CHARACTERS:
        return f"the URL is longer than {MAX_TEXT_CHARACTERS} characters"
    if not re.fullmatch(r"[!-~]*", url):
        return "the URL contains a space or a character that must be percent-encoded"
    try:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https"):
            return "the URL must start with https:// or http://"
        if parts.hostname and parts.hostname.encode("idna") and parts.port != 0:
            return ""
    except ValueError:
        pass
    return "the URL has no valid host and port"


def header_problem(name: str, value: str) -> str:
    """Return why a header's value cannot be sent, or ""."""
    if len(value) > MAX_TEXT_CHARACTERS or not re.fullmatch(r"[ -~]*", value):
        return f"the header {name} must be one line of at most {MAX_TEXT_CHARACTERS} ASCII characters"
    return ""


def exposed_parts(webhook: Mapping[str, Any]) -> list[str]:
    """Name the parts of a stored webhook that are written inline and look as if they contain a token."""
    url = webhook["url"]
    parts = {"URL": "/".join(urlsplit(url)[2:4]) if isinstance(url, str) else url}
    parts |= {f"header {name}": value for name, value in webhook.get("headers", {}).items()}
    return [name for name, value in parts.items() if isinstance(value, str) and _has_token(value)]


def _has_token(text: str) -> bool:
    return any(re.search("[0-9A-Z]", word) for word in _LONG_WORD.findall(text))


def _validate_path(path: Any, at: tuple[str, ...] = ()) -> str:
    if not isinstance(path, str) or not path.startswith("/") or not path.isprintable():
        hint = "each node reads its own copy of the file, so write a path such as /etc/covey/NAME"
        raise validation_error("bad_value", f"{quoted(str(path))} is not an absolute path", hint, at=at)
    return path


def _validate_text_or_file(value: Any) -> Any:
    if is_file_reference(value):
        return {"file": _validate_path(value["file"], ("file",))}
    if not isinstance(value, str):
        raise validation_error("wrong_type", "the value must be a string or {file: PATH}")
    return value.strip()


def _validate_routing_key(value: Any) -> Any:
    if not is_file_reference(value):
        raise validation_error("bad_value", "every operator could read the routing key", SECRET_FILE_HINT)
    return _validate_text_or_file(value)


def _validate_url(url: Any) -> Any:
    if isinstance(url, str):
        if problem := url_problem(url):
            raise validation_error(
                "bad_value", problem, "write a URL such as https://example.org/alerts, or {file: PATH}"
            )
        if "@" in urlsplit(url).netloc:
            raise validation_error(
                "bad_value", "every operator could read the credentials in this URL", SECRET_FILE_HINT
            )
        if re.search(r"[{}]", url):
            hint = "placeholders apply only to `body`; write a literal brace as %7B or %7D"
            raise validation_error("bad_value", "the URL contains a brace", hint)
    return url


def _validate_headers(headers: dict[str, Any]) -> dict[str, Any]:
    seen = set()
    for name, value in headers.items():
        problem = hint = ""
        if not _HEADER_NAME.fullmatch(name):
            problem = f"{quoted(name)} is not a valid header name"
        elif name.lower() in seen:
            problem, hint = f"the header {name} is given twice", "header names ignore case"
        elif name.lower() in _RESERVED_HEADERS:
            problem, hint = f"covey sets the header {name}", "remove it; `content_type` chooses the type of the body"
        elif isinstance(value, str) and name.lower() in _CREDENTIAL_HEADERS:
            problem, hint = f"every operator could read the header {name}", SECRET_FILE_HINT
        elif isinstance(value, str):
            problem = header_problem(name, value)
        if problem:
            raise validation_error("bad_value", problem, hint, at=(name,), at_key=True)
        seen.add(name.lower())
    return headers


def _body_problem(body: Any, content_type: str) -> tuple[str, str] | None:
    """Return the message and hint for an invalid template."""
    if not isinstance(body, str | dict | list):
        return "'body' must be a mapping, a list or a string", "write body: {text: '{message}'}"
    if isinstance(body, dict) and (names := [name for name in _keys_without_values(body) if _is_field(name)]):
        return f"YAML reads {{{names[0]}}} as a mapping", f"put the placeholder in quotes: '{{{names[0]}}}'"
    is_flat = isinstance(body, dict) and all(isinstance(value, str | int | float) for value in body.values())
    if not (isinstance(body, str) or content_type == JSON or (content_type == FORM and is_flat)):
        allowed = "a string or a mapping of strings" if content_type == FORM else "a string"
        return f"a body of the type {content_type} must be {allowed}", ""
    try:
        text = template_text(body, content_type)
        if content_type == JSON:
            json.loads(PLACEHOLDER.sub("x", text))  # This fails for a placeholder that is outside a string.
    except ValueError, RecursionError:
        return "the body is not valid JSON", "put each placeholder inside a string, or write content_type: text/plain"
    if len(text) > MAX_TEMPLATE_CHARACTERS:
        return f"the body is longer than {MAX_TEMPLATE_CHARACTERS} characters", ""
    if foreign := _FOREIGN_PLACEHOLDER.search(text):
        return f"{quoted(foreign[0])} is not a placeholder", "write single braces without spaces, as in {condition}"
    for name in PLACEHOLDER.findall(text):
        if not _is_field(name):
            return f"there is no placeholder {quoted(name)}", suggestion_hint(name, FIELDS)
    return None


def _is_field(name: str) -> bool:
    return name in FIELDS or re.fullmatch(r"(key|values)\.[^.]+", name) is not None


def _keys_without_values(value: Any) -> list[str]:
    """Return the key of each mapping `{key: null}` in a value, which is what an unquoted placeholder becomes."""
    if isinstance(value, dict) and list(value.values()) == [None]:
        return [str(key) for key in value]
    children = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return [key for child in children for key in _keys_without_values(child)]


_TextOrFile = Annotated[Any, KeepText(), BeforeValidator(_validate_text_or_file), _TEXT_OR_FILE_SCHEMA]


class WebhookSection(StrictModel):
    """An HTTP POST request."""

    url: Annotated[_TextOrFile, AfterValidator(_validate_url), Setting(public="file")] = Field(
        default=None,
        description="The URL, or `{file: PATH}` for a private file on each node that contains it. Required, except "
        "with `format: pagerduty`.",
        examples=["https://example.org/alerts"],
    )
    headers: Annotated[dict[str, _TextOrFile], Field(max_length=MAX_HEADERS), AfterValidator(_validate_headers)] = (
        Field(default={}, description="Additional headers. Each value is a string or `{file: PATH}`.")
    )
    body: Any = Field(
        default=None,
        description="A template with placeholders such as `{message}`: a mapping, a list or a string. Default: all "
        "details as a JSON object.",
    )
    content_type: Annotated[Literal["application/json", "application/x-www-form-urlencoded", "text/plain"], PUBLIC] = (
        Field(default="application/json", description="The type of `body`. Values are escaped for it.")
    )
    escape: Annotated[Literal["html"] | None, PUBLIC] = Field(
        default=None, description="Also escape `&`, `<` and `>` in values, for services that interpret them."
    )
    format: Annotated[Literal["covey", "alertmanager", "pagerduty"], PUBLIC] = Field(
        default="covey",
        description="The JSON that is sent without `body`. `alertmanager` is for its API version 2, and `pagerduty` "
        "for the Events API version 2.",
    )
    routing_key: Annotated[
        Any, BeforeValidator(_validate_routing_key), WithJsonSchema(_FILE_SCHEMA), Setting(public="file")
    ] = Field(
        default=None, description="`{file: PATH}` for a private file on each node with PagerDuty's integration key."
    )
    ca_file: Annotated[Annotated[str, AfterValidator(_validate_path)] | None, PUBLIC] = Field(
        default=None, description="A PEM file on each node with the only CAs to trust. Default: those of the system."
    )

    @model_validator(mode="before")
    @classmethod
    def _add_default_url(cls, data: Any) -> Any:
        is_pagerduty = isinstance(data, dict) and data.get("format") == "pagerduty"
        return {"url": PAGERDUTY_URL} | data if is_pagerduty else data

    @model_validator(mode="after")
    def _check_combination(self) -> Self:
        if (self.format == "pagerduty") != (self.routing_key is not None):
            hint = "write {format: pagerduty, routing_key: {file: PATH}}"
            raise validation_error("bad_value", "`format: pagerduty` and 'routing_key' need each other", hint)
        if self.url is None:
            raise validation_error("bad_value", "a webhook needs a 'url'", "write url: https://example.org/alerts")
        if self.ca_file and isinstance(self.url, str) and urlsplit(self.url).scheme != "https":
            raise validation_error("bad_value", "'ca_file' needs a URL with https://", at=("ca_file",), at_key=True)
        if self.body is None:
            for name, is_set in (("content_type", self.content_type != JSON), ("escape", self.escape)):
                if is_set:
                    raise validation_error("bad_value", f"'{name}' needs a 'body'", at=(name,), at_key=True)
        elif self.format != "covey":
            message = "'format' and 'body' are mutually exclusive"
            raise validation_error("bad_value", message, "remove one of them", at=("format",), at_key=True)
        elif problem := _body_problem(self.body, self.content_type):
            raise validation_error("bad_value", *problem, at=("body",), at_key=True)
        return self
