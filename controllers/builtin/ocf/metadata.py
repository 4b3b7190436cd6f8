"""Convert OCF agent meta-data (API 1.0 and 1.1) to a resource class.

Parameters become attributes, with invalid characters replaced by `_`. The XML is untrusted: entities are rejected.
"""

from __future__ import annotations

import keyword
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat

from ....config.loading.yaml_scalars import resolve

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

DEFAULT_TIMEOUT = 20.0
"""Seconds for an action whose agent advises none."""

DEFAULT_INTERVAL = 30.0
"""Seconds between monitors if the agent advises no interval."""

_MANDATORY = dict.fromkeys(("start", "stop", "monitor"), DEFAULT_TIMEOUT)
_STATUS = {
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
_SECRET = re.compile(
    r"pass(w|$|_|phrase)|secret|token|(cookie|credentials?|community)$|(^|[_-])(pwd?|psk|pin)$"
    r"|(api|access|auth|private|shared)[_-]?key$",
    re.IGNORECASE,
)
_UNITS = {"": 1.0, "s": 1.0, "sec": 1.0, "ms": 0.001, "msec": 0.001, "m": 60.0, "min": 60.0, "h": 3600.0, "hr": 3600.0}
_LONGEST = 86400.0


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
    def needed(self) -> bool:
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
        return [name for name, theirs in ACTIONS.items() if theirs in self.timeouts]

    def attributes(self, given: Mapping[str, str]) -> dict[str, Any]:
        """Return the persistent attributes of a resource with these parameters."""
        return {
            one.attribute: typed(given.get(name, one.default or None), one.type)
            for name, one in self.parameters.items()
        }

    def described(self, sensitive: Collection[str] = ()) -> dict[str, Any]:
        """Return the class in description file format. `sensitive` names further parameters to hide."""
        attributes: dict[str, Any] = {
            "Name": {"type": "string", "kind": "persistent", "summary": "Configured resource name."},
            **{name: {**field, "kind": "dynamic"} for name, field in _STATUS.items()},
        }
        for one in self.parameters.values():
            attributes[one.attribute] = {
                "type": one.type,
                "kind": "persistent",
                "required": one.required,
                "sensitive": is_sensitive(one.name, sensitive),
                "summary": one.summary,
            }
        actions = {
            name: {
                "summary": _SUMMARIES[name],
                "deadline": f"{self.timeouts[ACTIONS[name]]:g}s",
                "effects": [] if name == "Validate" else list(_STATUS),
                "result": _STATUS if name == "Monitor" else {},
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
    return parameter in marked or _SECRET.search(parameter) is not None


def class_name(provider: str, kind: str) -> str:
    """Return the class of an agent: `OcfHeartbeatDummy` for heartbeat's Dummy."""
    words = (word for part in (provider, kind) for word in re.split(r"[^A-Za-z0-9]+", part) if word)
    return ("Ocf" + "".join(word[0].upper() + word[1:] for word in words))[:64]


def unusable_agent(provider: str, kind: str, why: str) -> Agent:
    """Return a stand-in for missing meta-data, so that the agent's resources can be listed as failed."""
    return Agent(class_name(provider, kind), _summary(provider, kind), {}, _MANDATORY, DEFAULT_INTERVAL, why)


def read_metadata(provider: str, kind: str, text: str) -> Agent:
    """Parse meta-data XML. Raises ValueError if it is invalid or declares an entity."""
    root = _parse(text.lstrip())
    if root.tag != "resource-agent":
        raise ValueError(f"its meta-data is a <{root.tag}>, not a <resource-agent>")
    parameters: dict[str, Parameter] = {}
    taken = {"Name", *_STATUS}
    for one in root.iterfind("./parameters/parameter"):
        name = one.get("name", "")
        if not name or name in parameters:
            continue
        attribute = _attribute(name)
        while attribute in taken:
            attribute += "_"
        taken.add(attribute)
        parameters[name] = _parameter(one, name, attribute)
    timeouts: dict[str, float] = {}
    intervals: list[str] = []
    for one in _plain_actions(root):  # one for each role may be listed, and a timeout must do for all
        name, advised = one.get("name", ""), _seconds(one.get("timeout", ""), DEFAULT_TIMEOUT) or DEFAULT_TIMEOUT
        timeouts[name] = min(max(advised, timeouts.get(name, 1.0)), _LONGEST)
        intervals += [one.get("interval", "")] if name == "monitor" else []
    if not intervals:
        raise ValueError("its meta-data has no monitor action")
    interval = min(max(_seconds(intervals[0], 0.0) or DEFAULT_INTERVAL, 5.0), 3600.0)
    summary = _description(root) or _summary(provider, kind)
    return Agent(class_name(provider, kind), summary, parameters, _MANDATORY | timeouts, interval)


def typed(value: str | None, type_name: str) -> str | int | bool | None:
    """Convert a parameter to its attribute's type. Return None if it does not have that type."""
    if value is None or type_name == "string":
        return value
    if type_name == "bool":
        word = value.strip().lower()
        return True if word in _TRUE else False if word in _FALSE else None
    number = resolve(value.strip())
    return number if type(number) is int and -(2**63) <= number < 2**63 else None


def _parameter(element: Element, name: str, attribute: str) -> Parameter:
    content = next(element.iterfind("content"), Element("content"))
    default = content.get("default", "")
    return Parameter(
        name=name,
        attribute=attribute,
        type=_TYPES.get(content.get("type", ""), "string"),
        required=element.get("required", "0") in _TRUE,
        default=default if default.strip() else "",
        summary=_description(element),
        choices=tuple(one.get("value", "") for one in content.iterfind("option")),
        deprecated=element.find("deprecated") is not None,
        replaced_with=tuple(one.get("name", "") for one in element.iterfind("deprecated/replaced-with")),
    )


def _plain_actions(root: Element) -> list[Element]:
    """Return the actions without the deeper levels of `monitor`, unless there are no others."""
    actions = root.findall("./actions/action")
    plain = [one for one in actions if one.get("depth", "0") == "0" or one.get("name") != "monitor"]
    return plain if any(one.get("name") == "monitor" for one in plain) else actions


def _parse(text: str) -> Element:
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


def _attribute(name: str) -> str:
    found = re.sub(r"[^A-Za-z0-9_]", "_", name)[:60]
    found = found if re.match(r"[A-Za-z]", found) else f"p{found}"
    return f"{found}_" if keyword.iskeyword(found) or found in ("key", "self", "resource") else found


def _seconds(written: str, otherwise: float) -> float:
    match = re.fullmatch(r"\s*([0-9]{1,9}(?:\.[0-9]+)?)\s*([a-z]*)\s*", written)
    return float(match[1]) * _UNITS[match[2]] if match and match[2] in _UNITS else otherwise


def _summary(provider: str, kind: str) -> str:
    return f"The OCF agent {kind} of {provider}."


def _description(element: Element) -> str:
    """Return the short description, or else the start of the long one, on one line and in English if possible."""
    for path in ("shortdesc[@lang='en']", "shortdesc", "longdesc[@lang='en']", "longdesc"):
        for found in element.iterfind(path):
            if text := " ".join("".join(found.itertext()).split()):
                return text if len(text) <= 160 else text[:159] + "…"
    return ""
