"""Write YAML that YAML 1.1 and 1.2 parsers both read back as the same values."""

import re
from typing import Any

import yaml

MAX_WIDTH = 2**31 - 1
"""The most that libyaml takes, so that no line is folded."""


def dump_yaml(data: Any, *, unicode: bool = True) -> str:
    """Return one document, with keys in the order of the data and unprintable characters escaped."""
    return str(yaml.dump(data, Dumper=_Dumper, sort_keys=False, allow_unicode=unicode, width=MAX_WIDTH))


class _Dumper(getattr(yaml, "CSafeDumper", yaml.SafeDumper)):  # type: ignore[misc]
    """Quotes strings that YAML 1.1 or YAML 1.2 would read as another type."""

    def ignore_aliases(self, data: Any) -> bool:
        return True


def _represent_string(dumper: _Dumper, text: str) -> yaml.Node:
    lines = text.split("\n")
    block = len(lines) > 1 and all(line == line.strip() and line.isprintable() for line in lines) and lines[0]
    style = "|" if block else None if text.isprintable() else '"'
    valid = text.encode(errors="backslashreplace").decode()  # A file's name need not be Unicode.
    node: yaml.Node = dumper.represent_scalar("tag:yaml.org,2002:str", valid, style=style)
    return node


_Dumper.add_representer(str, _represent_string)
_Dumper.add_implicit_resolver(
    "tag:yaml.org,2002:float",
    re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?$"),
    list("-+.0123456789"),
)
_Dumper.add_implicit_resolver("tag:yaml.org,2002:int", re.compile(r"0o[0-7]+$"), ["0"])
_Dumper.add_implicit_resolver("tag:yaml.org,2002:int", re.compile(r"[-+]?[0-9]+$"), list("-+0123456789"))
