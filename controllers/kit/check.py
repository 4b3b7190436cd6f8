"""Static checks of a plugin package, for `covey plugin check`."""

import sys
from collections.abc import Iterator
from pathlib import Path

from covey.config.hints.suggestions import closest_match
from covey.config.loading.findings import Finding, render_findings, sort_findings
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.description import Description
from covey.errors import InvalidFile, NotFound

from .drift import LocatedDescription, bad_entry_point_finding, check_entry, read_located_description
from .hook_checks import unknown_hooks, unknown_names
from .package import Package, read_package
from .source_analysis import Code, Module, blocking_calls, internal_imports
from .unresolved_names import missing_modules, undefined_names


def check_package(directory: Path) -> list[Finding]:
    """Return the package's findings, sorted by file and position."""
    package, findings = read_package(directory)
    if package is None:
        return findings
    code = Code(package)
    described: dict[Path, LocatedDescription] = {}
    for entry in package.entries:
        findings += check_entry(package, code, entry, described)
    for file in described.values():
        findings += file.findings
    findings += [
        bad_entry_point_finding(package, code, entry) for entry in package.hooks if not package.module(entry.module)
    ]
    for top in dict.fromkeys(entry.module.partition(".")[0] for entry in (*package.entries, *package.hooks)):
        for module in code.package_modules(top):
            findings += [*_check_names(package, module), *unknown_names(module), *_check_practices(module)]
            findings += unknown_hooks(module)
    return sort_findings([*findings, *code.findings])


def load_package_classes(directory: Path) -> list[ClassDescription]:
    """Return the classes that a package describes. Raises InvalidFile with all findings when it cannot be read."""
    package, findings = read_package(directory)
    described: dict[Path, LocatedDescription] = {}
    if package is not None:
        code = Code(package)
        for entry in package.entries:
            findings += check_entry(package, code, entry, described)
        findings += code.findings
    findings += [finding for file in described.values() for finding in file.findings]
    _raise_if_errors([finding for finding in findings if finding.code != "plugin.stale_types"])
    return [cls for file in described.values() if file.description for cls in file.description.classes]


def load_package_descriptions(directory: Path) -> list[Description]:
    """Return a package's description files, even if its code does not match them yet. Raises CoveyError."""
    package, findings = read_package(directory)
    _raise_if_errors(findings)
    assert package is not None
    code = Code(package)
    paths: dict[Path, None] = {}
    for entry in package.entries:
        controller = code.controller(entry)
        symbol = controller.description if controller else None
        if symbol and (symbol.module.path.parent / symbol.text).is_file():
            paths[symbol.module.path.parent / symbol.text] = None
        elif controller is None or "describe" not in controller.methods:
            findings += check_entry(package, code, entry, {})
    described = [read_located_description(path) for path in paths]
    _raise_if_errors([*findings, *code.findings, *(finding for file in described for finding in file.findings)])
    if not described:
        raise NotFound("the package has no description file", "only controllers with a YAML description have types")
    return [file.description for file in described if file.description]


def _raise_if_errors(findings: list[Finding]) -> None:
    errors = [finding for finding in findings if finding.severity == "error"]
    if errors:
        raise InvalidFile(f"the package has errors:\n{render_findings(sort_findings(errors))}", "nothing was written")


def _check_names(package: Package, module: Module) -> Iterator[Finding]:
    for symbol in missing_modules(module):
        if package.module(symbol.text):
            continue
        text = f"module {symbol.text} is not installed"
        match = closest_match(symbol.text, sys.stdlib_module_names)
        hint = f"did you mean {match}?" if match else "install it and add it to the package's dependencies"
        yield symbol.finding("missing_module", text, hint, "warning" if package.has_other_dependencies else "error")
    for symbol in undefined_names(module):
        match = closest_match(symbol.text, module.defined_names)
        hint = f"did you mean {match}?" if match else "define or import it"
        yield symbol.finding("undefined_name", f"undefined name {symbol.text}", hint)


def _check_practices(module: Module) -> Iterator[Finding]:
    for symbol in blocking_calls(module):
        text = f"{symbol.text} in a coroutine blocks the plugin's other calls"
        hint = "remove async so that the method runs in its own thread"
        yield symbol.finding("blocking_call", text, hint, "warning")
    for symbol in internal_imports(module):
        text = f"{symbol.text} is internal to covey and may change in any release"
        yield symbol.finding(
            "inner_import", text, "import from covey or covey.errors, or from covey.testing in tests", "warning"
        )
