"""The filters and tests that roles use most, for `Syntax: ansible`. Long suite `template` compares them with Ansible's.

Like `renderer.py`, which loads it, this imports nothing of covey. No filter reads the host, or depends on chance.
"""

import base64
import hashlib
import json
import operator
import posixpath
import re
import shlex
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from jinja2 import Undefined

_COMMENT_STYLES = {
    "plain": {"decoration": "# "},
    "erlang": {"decoration": "% "},
    "c": {"decoration": "// "},
    "cblock": {"beginning": "/*", "decoration": " * ", "end": " */"},
    "xml": {"beginning": "<!--", "decoration": " - ", "end": "-->"},
}

_COMPARISONS = {
    **dict.fromkeys(("<", "lt"), operator.lt),
    **dict.fromkeys(("<=", "le"), operator.le),
    **dict.fromkeys((">", "gt"), operator.gt),
    **dict.fromkeys((">=", "ge"), operator.ge),
    **dict.fromkeys(("==", "=", "eq"), operator.eq),
    **dict.fromkeys(("!=", "<>", "ne"), operator.ne),
}


def _comment(text: str, style: str = "plain", *, prefix_count: int = 1, postfix_count: int = 1, **parts: str) -> str:
    parts = _COMMENT_STYLES[style] | parts
    if unknown := parts.keys() - {"decoration", "beginning", "end", "prefix", "postfix"}:
        raise TypeError(f"comment has no argument {min(unknown)}")
    decoration = parts["decoration"]
    prefix, postfix = (parts.get(name, decoration.rstrip()) for name in ("prefix", "postfix"))
    lines = [(decoration + line if line else decoration.removesuffix(" ")) for line in text.split("\n")]
    lines[-1] = lines[-1] if text.rpartition("\n")[2] else decoration
    above = [*filter(None, [parts.get("beginning"), *[prefix] * prefix_count])]
    return "\n".join([*above, *lines, *[postfix] * postfix_count, *filter(None, [parts.get("end")])])


def _bool(value: Any) -> bool:
    return value.lower() in ("yes", "on", "true", "1") if isinstance(value, str) else bool(value == 1)


def _to_yaml(value: Any, **options: Any) -> str:
    import yaml

    dumper = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
    dumper.add_multi_representer(dict, dumper.represent_dict)  # A node and its labels are subclasses of dict.
    return str(yaml.dump(value, Dumper=dumper, **{"allow_unicode": True, "default_flow_style": None, **options}))


def _compile(pattern: str, ignorecase: bool = False, multiline: bool = False) -> re.Pattern[str]:
    return re.compile(pattern, re.IGNORECASE * bool(ignorecase) | re.MULTILINE * bool(multiline))


def _regex_replace(value: Any, pattern: str, replacement: str = "", *flags: bool, count: int = 0, **named: bool) -> str:
    return _compile(pattern, *flags, **named).sub(replacement, str(value), count)


def _regex_search(value: Any, pattern: str, *groups: str, **flags: bool) -> str | list[str] | None:
    match = _compile(pattern, **flags).search(str(value))
    return match and ([match.expand(group) for group in groups] or match.group())


def _ternary(value: Any, if_true: Any, if_false: Any, if_none: Any = None) -> Any:
    if value is None and if_none is not None:
        return if_none
    return if_true if value else if_false


def _mandatory(value: Any, msg: str = "") -> Any:
    if isinstance(value, Undefined) and msg:
        raise ValueError(msg)
    return str(value) if isinstance(value, Undefined) else value  # `str` raises the error that names the variable.


def _combine(*mappings: Any, recursive: bool = False) -> dict[Any, Any]:
    result: dict[Any, Any] = {}
    for key, value in (item for mapping in _flatten(mappings, 1) for item in mapping.items()):
        is_merged = recursive and isinstance(value, dict) and isinstance(result.get(key), dict)
        result[key] = _combine(result[key], value, recursive=True) if is_merged else value
    return result


def _flatten(items: Iterable[Any], levels: int | None = None) -> list[Any]:
    result = []
    for item in (item for item in items if item not in (None, "None", "null")):
        is_nested = isinstance(item, list | tuple) and levels != 0
        result += _flatten(item, levels and levels - 1) if is_nested else [item]
    return result


def _unique(items: Iterable[Any], case_sensitive: bool = False, attribute: str | None = None) -> list[Any]:
    """Unlike Jinja2's, this takes mappings too."""
    seen, result = [], []
    for item in items:
        key = item if attribute is None else item[attribute]
        if (key := key.lower() if isinstance(key, str) and not case_sensitive else key) not in seen:
            seen.append(key)
            result.append(item)
    return result


def _dict2items(mapping: Mapping[Any, Any], key_name: str = "key", value_name: str = "value") -> list[dict[str, Any]]:
    return [{key_name: key, value_name: value} for key, value in mapping.items()]


def _items2dict(items: Iterable[Any], key_name: str = "key", value_name: str = "value") -> dict[Any, Any]:
    return {item[key_name]: item[value_name] for item in items}


def _version(value: Any, version: Any, operator: str = "eq") -> bool:
    """Compare runs of digits as numbers, and what is between them as text."""
    texts = (re.findall(r"\d+|[a-z]+|[^\da-z.]+", str(each)) for each in (value, version))
    first, second = ([int(part) if part.isdigit() else part for part in parts] for parts in texts)
    if not (first and second):
        raise ValueError("a version cannot be empty")
    return bool(_COMPARISONS[operator](first, second))


FILTERS: dict[str, Callable[..., Any]] = {
    "b64decode": lambda text: base64.b64decode(text).decode(),
    "b64encode": lambda text: base64.b64encode(str(text).encode()).decode(),
    "basename": posixpath.basename,
    "bool": _bool,
    "combine": _combine,
    "comment": _comment,
    "dict2items": _dict2items,
    "difference": lambda first, second: _unique((item for item in first if item not in second), True),
    "dirname": posixpath.dirname,
    "flatten": _flatten,
    "from_json": json.loads,
    "hash": lambda text, hashtype="sha1": hashlib.new(str(hashtype), str(text).encode()).hexdigest(),
    "intersect": lambda first, second: _unique((item for item in first if item in second), True),
    "items2dict": _items2dict,
    "mandatory": _mandatory,
    "quote": lambda value: shlex.quote("" if value is None else str(value)),
    "regex_escape": re.escape,
    "regex_replace": _regex_replace,
    "regex_search": _regex_search,
    "split": str.split,
    "ternary": _ternary,
    "to_json": json.dumps,
    "to_nice_json": partial(json.dumps, indent=4, sort_keys=True),
    "to_nice_yaml": partial(_to_yaml, indent=4, default_flow_style=False),
    "to_yaml": _to_yaml,
    "union": lambda first, second: _unique([*first, *second], True),
    "unique": _unique,
    "zip": lambda *lists: [list(items) for items in zip(*lists, strict=False)],
}

TESTS: dict[str, Callable[..., bool]] = {
    "contains": operator.contains,
    "match": lambda value, *pattern, **flags: bool(_compile(*pattern, **flags).match(value)),
    "search": lambda value, *pattern, **flags: bool(_compile(*pattern, **flags).search(value)),
    "subset": lambda first, second: all(item in second for item in first),
    "version": _version,
}
