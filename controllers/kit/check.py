"""Static checks of a plugin package, for `covey plugin check`."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

from ...config.loading.findings import Finding, render_findings, sort_findings
from ...config.suggestions import closest_match
from ...errors import InvalidFile, NotFound
from ..schema.classes import ClassDescription
from ..schema.description import Description
from .drift import Described, check_entry, not_there, read_described
from .hook_checks import unknown_names
from .package import Package, read_package
from .source_analysis import Code, Module, blocking_calls, imports_inside
from .unresolved_names import missing_modules, undefined_names


def check_package(folder: Path) -> list[Finding]:
    """Return the package's findings, sorted by file and position."""
    package, findings = read_package(folder)
    if package is None:
        return findings
    code = Code(package)
    described: dict[Path, Described] = {}
    for entry in package.entries:
        findings += check_entry(package, code, entry, described)
    for each in described.values():
        findings += each.findings
    findings += [not_there(package, code, entry) for entry in package.hooks if not package.module(entry.module)]
    for top in dict.fromkeys(entry.module.partition(".")[0] for entry in (*package.entries, *package.hooks)):
        for module in code.around(top):
            findings += [*_leads_nowhere(package, module), *unknown_names(module), *_habits(module)]
    return sort_findings([*findings, *code.findings])


def load_package_classes(folder: Path) -> list[ClassDescription]:
    """Return the classes that a package describes. Raises InvalidFile with all findings when it cannot be read."""
    package, findings = read_package(folder)
    described: dict[Path, Described] = {}
    if package is not None:
        code = Code(package)
        for entry in package.entries:
            findings += check_entry(package, code, entry, described)
        findings += code.findings
    findings += [found for each in described.values() for found in each.findings]
    _refuse([found for found in findings if found.code != "plugin.stale_types"])
    return [one for each in described.values() if each.description for one in each.description.classes]


def load_package_descriptions(folder: Path) -> list[Description]:
    """Return a package's description files, even if its code does not match them yet. Raises CoveyError."""
    package, findings = read_package(folder)
    _refuse(findings)
    assert package is not None
    code = Code(package)
    paths: dict[Path, None] = {}
    for entry in package.entries:
        controller = code.controller(entry)
        word = controller.description if controller else None
        if word and (word.module.path.parent / word.text).is_file():
            paths[word.module.path.parent / word.text] = None
        elif controller is None or "describe" not in controller.methods:
            findings += check_entry(package, code, entry, {})
    described = [read_described(path) for path in paths]
    _refuse([*findings, *code.findings, *(found for each in described for found in each.findings)])
    if not described:
        raise NotFound("the package has no description file", "only controllers with a YAML description have types")
    return [each.description for each in described if each.description]


def _refuse(findings: list[Finding]) -> None:
    wrong = [found for found in findings if found.severity == "error"]
    if wrong:
        raise InvalidFile(f"the package has errors:\n{render_findings(sort_findings(wrong))}", "nothing was written")


def _leads_nowhere(package: Package, module: Module) -> Iterator[Finding]:
    for word in missing_modules(module):
        if package.module(word.text):
            continue
        text = f"module {word.text} is not installed"
        near = closest_match(word.text, sys.stdlib_module_names)
        hint = f"did you mean {near}?" if near else "install it and add it to the package's dependencies"
        yield word.finding("missing_module", text, hint, "warning" if package.needs_others else "error")
    for word in undefined_names(module):
        near = closest_match(word.text, module.defined)
        hint = f"did you mean {near}?" if near else "define or import it"
        yield word.finding("undefined_name", f"undefined name {word.text}", hint)


def _habits(module: Module) -> Iterator[Finding]:
    for word in blocking_calls(module):
        text = f"{word.text} in a coroutine blocks the plugin's other calls"
        hint = "remove async so that the method runs in its own thread"
        yield word.finding("blocking_call", text, hint, "warning")
    for word in imports_inside(module):
        text = f"{word.text} is internal to covey and may change in any release"
        yield word.finding(
            "inner_import", text, "import from covey or covey.errors, or from covey.testing in tests", "warning"
        )
