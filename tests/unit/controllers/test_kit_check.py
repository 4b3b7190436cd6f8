"""`covey plugin check` finds each error injected into a valid package, without running the package."""

from __future__ import annotations

from pathlib import Path

import pytest
from covey.controllers.kit.check import check_package, load_package_classes
from covey.controllers.kit.scaffold import plan
from covey.errors import InvalidFile

CODE, TEXT, PROJECT = "src/covey_gpu/gpu.py", "src/covey_gpu/gpu.yaml", "pyproject.toml"

EXAMPLES = sorted(path.parent for path in Path(__file__).parents[3].glob("examples/*/pyproject.toml"))


def method(mark: str, parameters: str, body: str = "pass") -> tuple[str, str]:
    """Return the replacement that adds a method."""
    return "    def read(", f"    {mark}\n    def extra({parameters}):\n        {body}\n\n    def read("


MISTAKES = {
    # what is replaced by what in which file → the code, the file, and the text where it is found
    "an attribute with a typing error": (CODE, '"Resets":', '"Rests":', "undeclared_attribute", CODE, '"Rests"'),
    "an attribute that nobody reports": (
        TEXT,
        "      Resets:",
        "      Heat: {type: float64, kind: dynamic}\n      Resets:",
        "never_reported",
        TEXT,
        "Heat",
    ),
    "a class that nobody finds": (CODE, 'yield Found("Gpu"', 'yield Found("Gpux"', "never_reported", TEXT, "Gpu:"),
    "a class that is not declared": (CODE, '@action("Gpu"', '@action("Gqu"', "unknown_class", CODE, '"Gqu"'),
    "an action that is not declared": (CODE, '"Reset")', '"Rest")', "undeclared_action", CODE, '"Rest"'),
    "an action without a method": (CODE, '@action("Gpu", "Reset")', "", "missing_action", TEXT, "Reset:"),
    "an argument that is not taken": (
        TEXT,
        "deadline: 10s",
        "arguments: {Hard: {type: bool}}",
        "bad_arguments",
        CODE,
        "def reset",
    ),
    "an argument that is not declared": (
        CODE,
        'resource: Resource) -> None:\n        """Reset',
        'resource, *, Hard):\n        """Reset',
        "bad_arguments",
        CODE,
        "def reset",
    ),
    "another key": (CODE, '{"Name": "first"}', '{"Index": 1}', "bad_key", CODE, 'Found("Gpu"'),
    "no method discover": (CODE, "def discover", "def discovr", "missing_method", CODE, "class Gpu"),
    "no method read": (CODE, "def read", "def reed", "missing_method", TEXT, "Resets:"),
    "a call that blocks": (
        CODE,
        "    def read(",
        "    async def wait(self):\n        time.sleep(1)\n\n    def read(",
        "blocking_call",
        CODE,
        "time.sleep",
    ),
    "an import from inside": (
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
    "a hook that is called": (CODE, *method("@covey.setup()", "self"), "bad_hook", CODE, "covey.setup"),
    "a hook that yields": (CODE, *method("@covey.setup", "self", "yield"), "bad_hook", CODE, "covey.setup"),
    "a hook with an argument": (CODE, *method("@covey.teardown", "self, x"), "bad_hook", CODE, "covey.teardown"),
    "a shared connection": (
        CODE,
        *method("", "self", "self.db = sqlite3.connect('x')"),
        "thread_bound",
        CODE,
        "sqlite3",
    ),
    "a pushed attribute with a typing error": (
        CODE,
        *method("@covey.setup", "self, reporter", "reporter.changed('Gpu', {'Name': 'a'}, Rests=1)"),
        "undeclared_attribute",
        CODE,
        "Rests",
    ),
    "a pushed class with a typing error": (
        CODE,
        *method("@covey.setup", "self, reporter", "reporter.gone('Gqu', {'Name': 'a'})"),
        "unknown_class",
        CODE,
        "'Gqu'",
    ),
    "a component in no module": (
        PROJECT,
        "[tool.setuptools.packages",
        '[project.entry-points."covey.components"]\nfan = "covey_gpu.fan"\n[tool.setuptools.packages',
        "bad_entry_point",
        PROJECT,
        "fan = ",
    ),
    "no Python": (CODE, "Iterator[Found]:", "Iterator[Found]", "syntax", CODE, '\n        """Yield'),
    "a description that is not there": (CODE, '"gpu.yaml"', '"gpus.yaml"', "no_description", CODE, '"gpus.yaml"'),
    "a description that is not installed": (PROJECT, '["*.yaml"]', '["*.yml"]', "missing_data", CODE, '"gpu.yaml"'),
    "a description of another name": (TEXT, "controller: gpu", "controller: gpus", "wrong_name", TEXT, "controller"),
    "a description with a mistake of its own": (TEXT, "uint64", "uint46", "description.unknown_type", TEXT, "uint46"),
    "an entry point to no class": (PROJECT, "gpu:Gpu", "gpu:Gp", "bad_entry_point", PROJECT, "gpu = "),
    "an entry point to no module": (PROJECT, ".gpu:", ".gpus:", "bad_entry_point", PROJECT, "gpu = "),
    "an entry point of no form": (PROJECT, ".gpu:Gpu", ".gpu.Gpu", "bad_entry_point", PROJECT, "gpu = "),
    "another group": (PROJECT, "covey.controllers", "covey.controler", "no_entry_point", PROJECT, "covey.controler"),
    "no dependency": (PROJECT, '["covey"]', "[]", "no_dependency", PROJECT, "dependencies"),
    "no TOML": (PROJECT, "[project]", "[project", "bad_project", PROJECT, "\nname"),
}


@pytest.fixture
def package(tmp_path: Path) -> Path:
    made = plan(tmp_path, "gpu", "Gpu")
    made.write()
    return made.directory


def test_new_package_has_no_findings(package: Path) -> None:
    assert check_package(package) == []


@pytest.mark.parametrize("mistake", MISTAKES)
def test_error_is_reported_at_its_position(package: Path, mistake: str) -> None:
    file, before, after, code, where, at = MISTAKES[mistake]
    text = (package / file).read_text()
    assert text.count(before) == 1, "the template has changed"
    (package / file).write_text(text.replace(before, after))
    changed = (package / where).read_text()
    ahead = changed[: changed.index(at)]
    place = (str(package / where), ahead.count("\n") + 1, len(ahead) - ahead.rfind("\n"))
    found = {(each.code, each.file, each.line, each.column): each for each in check_package(package)}
    full = code if "." in code else f"plugin.{code}"
    assert (full, *place) in found, [each.render() for each in found.values()]
    assert found[full, *place].hint or code in ("syntax", "bad_project")


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example.name)
def test_the_examples_have_no_findings(example: Path) -> None:
    assert [each.render() for each in check_package(example)] == []


def test_the_public_api_is_accepted(package: Path) -> None:
    path = package / CODE
    text = path.read_text().replace(
        "from covey import", "import covey.errors\nfrom covey.errors import Retry\nfrom covey import"
    )
    text = text.replace('return {"Resets": self.resets[resource.id]}', "return {}")
    path.write_text(
        text.replace(*method("@covey.setup", "self, reporter", "reporter.changed('Gpu', {'Name': 'a'}, Resets=1)"))
    )
    assert check_package(package) == []


def test_dynamic_code_gives_no_false_findings(package: Path) -> None:
    """Attributes from elsewhere: nobody may conclude from silence."""
    path = package / CODE
    path.write_text(path.read_text().replace('return {"Resets": self.resets[resource.id]}', "return vars(resource)"))
    assert check_package(package) == []
    assert check_package(package / "nowhere")[0].code == "plugin.no_package"


def test_invalid_package_gets_no_reference(package: Path) -> None:
    assert [one.name for one in load_package_classes(package)] == ["Gpu"]
    (package / CODE).write_text("def (")
    with pytest.raises(InvalidFile, match="invalid Python"):
        load_package_classes(package)
