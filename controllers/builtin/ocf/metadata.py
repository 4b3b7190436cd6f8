"""Convert OCF agent meta-data (API 1.0 and 1.1) to a resource class.

Parameters become attributes, with invalid characters replaced by `_`. The XML is untrusted: entities are rejected.
"""

import keyword
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat

from covey.config.loading.yaml_scalars import resolve

ACTIONS = {
    "Start": "start",
    "Stop": "stop",
    "Monitor": "monitor",
    "Validate": "validate-all",
    "Promote": "promote",
    "Demote": "demote",
    "Reload": "reload",
    "ReloadAgent": "reload-agent",
}
"""The OCF name of each action."""

DEFAULT_TIMEOUT_SECONDS = 20.0
"""The timeout of an action whose agent advises none."""

DEFAULT_INTERVAL_SECONDS = 30.0
"""The time between monitors if the agent advises no interval."""

_MANDATORY_TIMEOUTS = dict.fromkeys(("start", "stop", "monitor"), DEFAULT_TIMEOUT_SECONDS)
_STATUS_FIELDS = {
    "State": {"type": "string", "summary": "running, promoted, stopped or failed."},
    "ExitCode": {"type": "int32", "summary": "Exit code of the monitor action; null if it did not exit."},
    "Degraded": {"type": "bool", "summary": "Whether the resource works but is likely to fail."},
    "Reason": {"type": "string", "summary": "Why it is failed or degraded, or null."},
}
_SUMMARIES = {
    "Start": "Start the resource unless it is running.",
    "Stop": "Stop the resource if it is running.",
    "Monitor": "Check the current state.",
    "Validate": "Validate the parameters.",
    "Promote": "Put the running resource in the promoted role.",
    "Demote": "Put the running resource in the unpromoted role.",
    "Reload": "Make the service reload its own configuration.",
    "ReloadAgent": "Apply changed parameters without a restart.",
}
_TYPES = {"integer": "int64", "boolean": "bool"}
_TRUE = ("yes", "true", "1", "on", "y", "ja")
_FALSE = ("no", "false", "0", "off", "n")
_SECRET_NAME = re.compile(
    r"pass(w|$|_|phrase)|secret|token|(cookie|credentials?|community)$|(^|[_-])(pwd?|psk|pin)$"
    r"|(api|access|auth|private|shared)[_-]?key$",
    re.IGNORECASE,
)
_SECONDS_PER_UNIT = {
    "": 1.0,
    "s": 1.0,
    "sec": 1.0,
    "ms": 0.001,
    "msec": 0.001,
    "m": 60.0,
    "min": 60.0,
    "h": 3600.0,
    "hr": 3600.0,
}
_MAX_TIMEOUT_SECONDS = 86400.0


@dataclass(frozen=True)
class Parameter:
    """An agent parameter and the attribute it maps to. `default` is "" if there is none."""

    name: str
    attribute: str
    type: str
    required: bool
    default: str
    summary: str
    choices: tuple[str, ...]
    deprecated: bool
    replaced_with: tuple[str, ...]

    @property
    def must_be_set(self) -> bool:
        """Whether a resource must set it."""
        return self.required and not self.default and not self.deprecated


@dataclass(frozen=True)
class Agent:
    """Parsed agent meta-data. `timeouts` are in seconds, by OCF action. `unusable` says why there is no meta-data."""

    class_name: str
    summary: str
    parameters: dict[str, Parameter]
    timeouts: dict[str, float]
    interval: float
    unusable: str = ""

    @property
    def actions(self) -> list[str]:
        """The actions of the class."""
        return [name for name, ocf_name in ACTIONS.items() if ocf_name in self.timeouts]

    def attributes(self, values: Mapping[str, str]) -> dict[str, Any]:
        """Return the persistent attributes of a resource with these parameters."""
        return {
            parameter.attribute: convert_parameter(values.get(name, parameter.default or None), parameter.type)
            for name, parameter in self.parameters.items()
        }

    def describe_class(self, sensitive: Collection[str] = ()) -> dict[str, Any]:
        """Return the class in description file format. `sensitive` names further parameters to hide."""
        attributes: dict[str, Any] = {
            "Name": {"type": "string", "kind": "persistent", "summary": "Configured resource name."},
            **{name: {**field, "kind": "dynamic"} for name, field in _STATUS_FIELDS.items()},
        }
        for parameter in self.parameters.values():
            attributes[parameter.attribute] = {
                "type": parameter.type,
                "kind": "persistent",
                "required": parameter.required,
                "sensitive": is_sensitive(parameter.name, sensitive),
                "summary": parameter.summary,
            }
        actions = {
            name: {
                "summary": _SUMMARIES[name],
                "deadline": f"{self.timeouts[ACTIONS[name]]:g}s",
                "effects": [] if name == "Validate" else list(_STATUS_FIELDS),
                "result": _STATUS_FIELDS if name == "Monitor" else {},
            }
            for name in self.actions
        }
        return {
            "version": 2,
            "summary": self.summary,
            "key": ["Name"],
            "attributes": attributes,
            "actions": actions,
            "discover": {"every": "5m"},
            "poll": {"every": f"{self.interval:g}s"},
        }


def is_sensitive(parameter: str, marked: Collection[str]) -> bool:
    """Whether a parameter is marked as sensitive, or its name suggests a password or other secret."""
    return parameter in marked or _SECRET_NAME.search(parameter) is not None


def class_name(provider: str, kind: str) -> str:
    """Return the class of an agent: `OcfHeartbeatDummy` for heartbeat's Dummy."""
    words = (word for part in (provider, kind) for word in re.split(r"[^A-Za-z0-9]+", part) if word)
    return ("Ocf" + "".join(word[0].upper() + word[1:] for word in words))[:64]


def unusable_agent(provider: str, kind: str, reason: str) -> Agent:
    """Return a stand-in for missing meta-data, so that the agent's resources can be listed as failed."""
    return Agent(
        class_name(provider, kind),
        _default_summary(provider, kind),
        {},
        _MANDATORY_TIMEOUTS,
        DEFAULT_INTERVAL_SECONDS,
        reason,
    )


def read_metadata(provider: str, kind: str, text: str) -> Agent:
    """Parse meta-data XML. Raises ValueError if it is invalid or declares an entity."""
    root = _parse_xml(text.lstrip())
    if root.tag != "resource-agent":
        raise ValueError(f"its meta-data is a <{root.tag}>, not a <resource-agent>")
    parameters: dict[str, Parameter] = {}
    taken = {"Name", *_STATUS_FIELDS}
    for element in root.iterfind("./parameters/parameter"):
        name = element.get("name", "")
        if not name or name in parameters:
            continue
        attribute = _attribute_name(name)
        while attribute in taken:
            attribute += "_"
        taken.add(attribute)
        parameters[name] = _parse_parameter(element, name, attribute)
    timeouts: dict[str, float] = {}
    intervals: list[str] = []
    for element in _plain_actions(root):  # An action may be listed once per role, so take its longest timeout.
        name = element.get("name", "")
        advised = _parse_seconds(element.get("timeout", "")) or DEFAULT_TIMEOUT_SECONDS
        timeouts[name] = min(max(advised, timeouts.get(name, 1.0)), _MAX_TIMEOUT_SECONDS)
        intervals += [element.get("interval", "")] if name == "monitor" else []
    if not intervals:
        raise ValueError("its meta-data has no monitor action")
    interval = min(max(_parse_seconds(intervals[0]) or DEFAULT_INTERVAL_SECONDS, 5.0), 3600.0)
    summary = _description(root) or _default_summary(provider, kind)
    return Agent(class_name(provider, kind), summary, parameters, _MANDATORY_TIMEOUTS | timeouts, interval)


def convert_parameter(value: str | None, type_name: str) -> str | int | bool | None:
    """Convert a parameter to its attribute's type. Return None if it does not have that type."""
    if value is None or type_name == "string":
        return value
    if type_name == "bool":
        word = value.strip().lower()
        return True if word in _TRUE else False if word in _FALSE else None
    number = resolve(value.strip())
    return number if type(number) is int and -(2**63) <= number < 2**63 else None


def _parse_parameter(element: Element, name: str, attribute: str) -> Parameter:
    content = next(element.iterfind("content"), Element("content"))
    default = content.get("default", "")
    return Parameter(
        name=name,
        attribute=attribute,
        type=_TYPES.get(content.get("type", ""), "string"),
        required=element.get("required", "0") in _TRUE,
        default=default if default.strip() else "",
        summary=_description(element),
        choices=tuple(child.get("value", "") for child in content.iterfind("option")),
        deprecated=element.find("deprecated") is not None,
        replaced_with=tuple(child.get("name", "") for child in element.iterfind("deprecated/replaced-with")),
    )


def _plain_actions(root: Element) -> list[Element]:
    """Return the actions without the deeper levels of `monitor`, unless there are no others."""
    actions = root.findall("./actions/action")
    plain = [element for element in actions if element.get("depth", "0") == "0" or element.get("name") != "monitor"]
    return plain if any(element.get("name") == "monitor" for element in plain) else actions


def _parse_xml(text: str) -> Element:
    builder = TreeBuilder()
    parser = expat.ParserCreate()
    parser.buffer_text = True

    def refuse(name: str, *_: Any) -> None:
        raise ValueError(f"its meta-data declares the entity {name!r}; entities are not allowed")

    parser.EntityDeclHandler = refuse
    parser.StartElementHandler = builder.start
    parser.EndElementHandler = builder.end
    parser.CharacterDataHandler = builder.data
    try:
        parser.Parse(text, True)
    except expat.ExpatError as error:
        raise ValueError(f"its meta-data is not valid XML: {error}") from None
    return builder.close()


def _attribute_name(name: str) -> str:
    attribute = re.sub(r"[^A-Za-z0-9_]", "_", name)[:60]
    attribute = attribute if re.match(r"[A-Za-z]", attribute) else f"p{attribute}"
    return f"{attribute}_" if keyword.iskeyword(attribute) or attribute in ("key", "self", "resource") else attribute


def _parse_seconds(text: str) -> float | None:
    match = re.fullmatch(r"\s*([0-9]{1,9}(?:\.[0-9]+)?)\s*([a-z]*)\s*", text)
    return float(match[1]) * _SECONDS_PER_UNIT[match[2]] if match and match[2] in _SECONDS_PER_UNIT else None


def _default_summary(provider: str, kind: str) -> str:
    return f"The OCF agent {kind} of {provider}."


def _description(element: Element) -> str:
    """Return the short description, or else the start of the long one, on one line and in English if possible."""
    for path in ("shortdesc[@lang='en']", "shortdesc", "longdesc[@lang='en']", "longdesc"):
        for child in element.iterfind(path):
            if text := " ".join("".join(child.itertext()).split()):
                return text if len(text) <= 160 else text[:159] + "…"
    return ""
