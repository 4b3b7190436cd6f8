"""`covey plugin check` finds each error injected into a valid package, without running the package."""

from pathlib import Path

import pytest
from covey.controllers.kit.check import check_package, load_package_classes
from covey.controllers.kit.scaffold import plan
from covey.errors import InvalidFile

CODE, DESCRIPTION, PROJECT = "src/covey_gpu/gpu.py", "src/covey_gpu/gpu.yaml", "pyproject.toml"

EXAMPLES = sorted(path.parent for path in Path(__file__).parents[3].glob("examples/*/pyproject.toml"))


def add_method(decorator: str, parameters: str, body: str = "pass") -> tuple[str, str]:
    """Return the replacement that adds a method."""
    return "    def read(", f"    {decorator}\n    def extra({parameters}):\n        {body}\n\n    def read("


ERRORS = {
    # Each case is (file to edit, old text, new text, expected code, reported file, text at the reported position).
    "an attribute with a typing error": (CODE, '"Files":', '"Fils":', "undeclared_attribute", CODE, '"Fils"'),
    "an attribute that is never reported": (
        DESCRIPTION,
        "      Files:",
        "      Heat: {type: float64, kind: dynamic}\n      Files:",
        "never_reported",
        DESCRIPTION,
        "Heat",
    ),
    "a class that is never discovered": (
        CODE,
        'yield Found("Gpu"',
        'yield Found("Gpux"',
        "never_reported",
        DESCRIPTION,
        "Gpu:",
    ),
    "a class that is not declared": (CODE, '@action("Gpu"', '@action("Gqu"', "unknown_class", CODE, '"Gqu"'),
    "an action that is not declared": (CODE, '"Add")', '"Ad")', "undeclared_action", CODE, '"Ad"'),
    "an action without a method": (CODE, '@action("Gpu", "Add")', "", "missing_action", DESCRIPTION, "Add:"),
    "an argument that is not taken": (
        DESCRIPTION,
        "arguments: {",
        "arguments: {Hard: {type: bool}, ",
        "bad_arguments",
        CODE,
        "def add",
    ),
    "an argument that is not declared": (
        CODE,
        "*, Text: str",
        "*, Text: str, Hard",
        "bad_arguments",
        CODE,
        "def add",
    ),
    "a key that differs from the description": (
        CODE,
        '{"Name": folder.name}',
        '{"Index": 1}',
        "bad_key",
        CODE,
        'Found("Gpu"',
    ),
    "no method discover": (CODE, "def discover", "def discovr", "missing_method", CODE, "class Gpu"),
    "no method read": (CODE, "def read", "def reed", "missing_method", DESCRIPTION, "Files:"),
    "a call that blocks": (
        CODE,
        "    def read(",
        "    async def wait(self):\n        time.sleep(1)\n\n    def read(",
        "blocking_call",
        CODE,
        "time.sleep",
    ),
    "an import of an internal module": (
        CODE,
        "from covey import",
        "import covey.bus.rpc.client\nfrom covey import",
        "inner_import",
        CODE,
        "import covey.bus",
    ),
    "a module that is not there": (
        CODE,
        "from covey import",
        "import oss\nfrom covey import",
        "missing_module",
        CODE,
        "import oss",
    ),
    "a name that nothing defines": (CODE, "return {", "return osx.environ or {", "undefined_name", CODE, "osx.environ"),
    "a name that covey lacks": (
        CODE,
        "Found, Resource",
        "Found, Faild, Resource",
        "undefined_name",
        CODE,
        "from covey",
    ),
    "a hook that is called": (CODE, *add_method("@covey.setup()", "self"), "bad_hook", CODE, "covey.setup"),
    "a hook that yields": (CODE, *add_method("@covey.setup", "self", "yield"), "bad_hook", CODE, "covey.setup"),
    "a hook with an argument": (CODE, *add_method("@covey.teardown", "self, x"), "bad_hook", CODE, "covey.teardown"),
    "a shared connection": (
        CODE,
        *add_method("", "self", "self.db = sqlite3.connect('x')"),
        "thread_bound",
        CODE,
        "sqlite3",
    ),
    "a pushed attribute with a typing error": (
        CODE,
        *add_method("@covey.setup", "self, reporter", "reporter.changed('Gpu', {'Name': 'a'}, Fils=1)"),
        "undeclared_attribute",
        CODE,
        "Fils",
    ),
    "a pushed class with a typing error": (
        CODE,
        *add_method("@covey.setup", "self, reporter", "reporter.gone('Gqu', {'Name': 'a'})"),
        "unknown_class",
        CODE,
        "'Gqu'",
    ),
    "a component in a missing module": (
        PROJECT,
        "[tool.setuptools.packages",
        '[project.entry-points."covey.components"]\nfan = "covey_gpu.fan"\n[tool.setuptools.packages',
        "bad_entry_point",
        PROJECT,
        "fan = ",
    ),
    "invalid Python": (CODE, "Iterator[Found]:", "Iterator[Found]", "syntax", CODE, '\n        """Yield'),
    "a description that is not there": (CODE, '"gpu.yaml"', '"gpus.yaml"', "no_description", CODE, '"gpus.yaml"'),
    "a description that is not installed": (PROJECT, '["*.yaml"]', '["*.yml"]', "missing_data", CODE, '"gpu.yaml"'),
    "a description of another name": (
        DESCRIPTION,
        "controller: gpu",
        "controller: gpus",
        "wrong_name",
        DESCRIPTION,
        "controller",
    ),
    "a description with an unknown type": (
        DESCRIPTION,
        "uint64",
        "uint46",
        "description.unknown_type",
        DESCRIPTION,
        "uint46",
    ),
    "an entry point to a missing class": (PROJECT, "gpu:Gpu", "gpu:Gp", "bad_entry_point", PROJECT, "gpu = "),
    "an entry point to a missing module": (PROJECT, ".gpu:", ".gpus:", "bad_entry_point", PROJECT, "gpu = "),
    "a malformed entry point": (PROJECT, ".gpu:Gpu", ".gpu.Gpu", "bad_entry_point", PROJECT, "gpu = "),
    "a misspelled entry point group": (
        PROJECT,
        "covey.controllers",
        "covey.controler",
        "no_entry_point",
        PROJECT,
        "covey.controler",
    ),
    "no dependency": (PROJECT, '["covey"]', "[]", "no_dependency", PROJECT, "dependencies"),
    "invalid TOML": (PROJECT, "[project]", "[project", "bad_project", PROJECT, "\nname"),
}


@pytest.fixture
def package(tmp_path: Path) -> Path:
    scaffold = plan(tmp_path, "gpu", "Gpu")
    scaffold.write()
    return scaffold.directory


def test_new_package_has_no_findings(package: Path) -> None:
    assert check_package(package) == []


@pytest.mark.parametrize("case", ERRORS)
def test_error_is_reported_at_its_position(package: Path, case: str) -> None:
    file, before, after, code, reported_file, marker = ERRORS[case]
    text = (package / file).read_text()
    assert text.count(before) == 1, "the template has changed"
    (package / file).write_text(text.replace(before, after))
    changed = (package / reported_file).read_text()
    preceding = changed[: changed.index(marker)]
    position = (str(package / reported_file), preceding.count("\n") + 1, len(preceding) - preceding.rfind("\n"))
    findings = {
        (finding.code, finding.file, finding.line, finding.column): finding for finding in check_package(package)
    }
    full_code = code if "." in code else f"plugin.{code}"
    assert (full_code, *position) in findings, [finding.render() for finding in findings.values()]
    assert findings[full_code, *position].hint or code in ("syntax", "bad_project")


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example.name)
@pytest.mark.slow  # The examples need libraries that `make test` does not install.
def test_the_examples_have_no_findings(example: Path) -> None:
    assert [finding.render() for finding in check_package(example)] == []


def test_the_public_api_is_accepted(package: Path) -> None:
    path = package / CODE
    text = path.read_text().replace(
        "from covey import", "import covey.errors\nfrom covey.errors import Retry\nfrom covey import"
    )
    text = text.replace('return {"Files": len(files)}', "return {}")
    path.write_text(
        text.replace(*add_method("@covey.setup", "self, reporter", "reporter.changed('Gpu', {'Name': 'a'}, Files=1)"))
    )
    assert check_package(package) == []


def test_dynamic_code_gives_no_false_findings(package: Path) -> None:
    """Attributes that are computed at run time must not be flagged as never reported."""
    path = package / CODE
    path.write_text(path.read_text().replace('return {"Files": len(files)}', "return vars(resource)"))
    assert check_package(package) == []
    assert check_package(package / "nowhere")[0].code == "plugin.no_package"


def test_invalid_package_gets_no_reference(package: Path) -> None:
    assert [cls.name for cls in load_package_classes(package)] == ["Gpu"]
    (package / CODE).write_text("def (")
    with pytest.raises(InvalidFile, match="invalid Python"):
        load_package_classes(package)
