"""Create a package whose entry point is a module with hooks: a component or a middleware."""

import keyword
import re
from collections.abc import Mapping
from pathlib import Path
from string import Template

from covey.errors import Refused, UsageError
from covey.plugins.discovery import RESERVED, RESERVED_PREFIXES, find_plugins

from .scaffold import Plan
from .templates import INSTALLATION, render_shipping


def plan_package(parent: Path, kind: str, name: str, files: Mapping[str, str]) -> Plan:
    """Return the files and the entry point of a new package in `parent`, without writing anything.

    `files` maps each file's path to its content. Both can have placeholders such as `$name`.
    Raises UsageError for an invalid or reserved name, and Refused if the package's directory exists.
    """
    module = name.replace("-", "_")
    if not re.fullmatch(r"[a-z]([a-z0-9_-]{0,39}[a-z0-9])?", name) or keyword.iskeyword(module):
        text = f"invalid {kind} name {name!r}: use a-z, 0-9, - and _, start with a letter, avoid Python keywords"
        raise UsageError(text, "for example audit-log")
    if (
        name in RESERVED
        or name.startswith(RESERVED_PREFIXES)
        or any(plugin.is_built_in and plugin.name == name for plugin in find_plugins())
    ):
        raise UsageError(f"{name!r} is taken: covey uses that name", "choose another name")
    directory = parent / f"covey-{name}"
    if directory.exists():
        raise Refused(f"{directory} already exists; nothing was written", "choose another name")
    package = f"covey_{module}"
    title = module.title().replace("_", "")
    values = {"name": name, "title": title, "module": module, "package": package}
    values |= {"installation": INSTALLATION, "shipping": render_shipping(name)}
    texts = {
        directory / Template(path).substitute(values): Template(text).substitute(values) for path, text in files.items()
    }
    entry_point = f'{name} = "{package}"'
    return Plan(directory, texts, entry_point)
