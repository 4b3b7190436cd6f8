"""Binding reports every mismatch between a controller class and its description file."""

import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from covey.controllers.api.base import Controller, Found, action
from covey.controllers.runtime.binding import bind
from covey.errors import InvalidFile, PluginError

YAML = """
covey: 1
controller: gpu
classes:
  Gpu:
    version: 1
    key: [Index]
    attributes:
      Index: {type: uint32, kind: persistent}
      Temp: {type: float64, kind: dynamic}
      Limit: {type: float64, kind: persistent, writable: true}
    actions:
      Reset: {arguments: {Hard: {type: bool, default: false}}}
"""

VALID_CODE = """
from covey import Controller, action

class Gpu(Controller):
    description = "gpu.yaml"
    def discover(self): return []
    def read(self, resource): return {}
    def set(self, resource, values): return {}
    @action("Gpu", "Reset")
    def reset(self, resource, *, Hard=False): return {}
"""


def load_controller(folder: Path, code: str = VALID_CODE, yaml: str | None = YAML) -> Any:
    """Load the class Gpu as a module in `folder`, next to its description file."""
    if yaml is not None:
        (folder / "gpu.yaml").write_text(yaml)
    module = ModuleType("gpu_under_test")
    module.__file__ = str(folder / "gpu_under_test.py")
    sys.modules["gpu_under_test"] = module
    exec(compile(code, module.__file__, "exec"), module.__dict__)
    return module.__dict__["Gpu"]


@pytest.fixture(autouse=True)
def unload_module() -> Iterator[None]:
    yield
    sys.modules.pop("gpu_under_test", None)


def binding_error(folder: Path, old: str, new: str, name: str = "gpu") -> str:
    assert VALID_CODE.count(old) == 1
    with pytest.raises(PluginError) as caught:
        bind(name, load_controller(folder, VALID_CODE.replace(old, new)))
    return str(caught.value)


def test_matching_controller_is_bound(tmp_path: Path) -> None:
    bound = bind("gpu", load_controller(tmp_path))
    assert (bound.name, [cls.name for cls in bound.classes]) == ("gpu", ["Gpu"])
    assert bound.actions == {("Gpu", "Reset"): "reset"}
    assert bind("", load_controller(tmp_path)).name == "gpu"


@pytest.mark.parametrize(
    ("old", "new", "text"),
    [
        ('"gpu.yaml"', '""', "Gpu has no description file"),
        ('"gpu.yaml"', "None", "Gpu has no description file"),
        ('"gpu.yaml"', '"gpus.yaml"', "does not exist (did you mean gpu.yaml?)"),
        ("discover", "find", "discover() is not implemented"),
        ("def read", "def reed", "Gpu has dynamic attributes but read() is not implemented"),
        ('"Gpu", "Reset"', '"Gpuu", "Reset"', "there is no class 'Gpuu' (did you mean 'Gpu'?)"),
        (
            '"Gpu", "Reset"',
            '"Gpu", "Rest"',
            "method reset is not declared (did you mean 'Reset'?)",
        ),
        ('@action("Gpu", "Reset")', "", "the action Gpu.Reset is declared but not implemented"),
        ("*, Hard=False", "", "it does not take the declared argument 'Hard'"),
        ("*, Hard=False", "*, Hard=False, Soft", "it requires the undeclared argument 'Soft'"),
        ("self, resource, *, Hard=False", "self, *, Hard=False", "its first parameter must take the resource"),
        (
            "    @action",
            '    @action("Gpu", "Reset")\n    def again(self, resource, **more): ...\n    @action',
            "marked on several methods: again, reset",
        ),
    ],
)
def test_mismatch_with_the_description_is_reported(tmp_path: Path, old: str, new: str, text: str) -> None:
    assert text in binding_error(tmp_path, old, new)


def test_all_mismatches_are_reported_together(tmp_path: Path) -> None:
    text = VALID_CODE.replace("discover", "find").replace("def read", "def reed").replace('"Reset"', '"Rest"')
    with pytest.raises(PluginError) as caught:
        bind("gpu", load_controller(tmp_path, text))
    parts = ("discover() is not implemented", "read() is not implemented", "Gpu.Rest", "Gpu.Reset is declared")
    for part in parts:
        assert part in str(caught.value)


def test_entry_point_name_overrides_the_description(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    bound = bind("cpu", load_controller(tmp_path))
    assert (bound.name, [cls.controller for cls in bound.classes]) == ("cpu", ["cpu"])
    assert "'controller: gpu' differs from the entry point name; using 'cpu'" in caplog.text


def test_arguments_may_be_taken_by_a_catch_all(tmp_path: Path) -> None:
    assert bind("gpu", load_controller(tmp_path, VALID_CODE.replace("*, Hard=False", "**more")))


def test_invalid_description_reports_its_findings(tmp_path: Path) -> None:
    with pytest.raises(InvalidFile, match="unknown attribute type 'uint3'"):
        bind("gpu", load_controller(tmp_path, yaml=YAML.replace("uint32", "uint3")))


def test_missing_description_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(PluginError, match="does the package ship its YAML files"):
        bind("gpu", load_controller(tmp_path, yaml=None))


@pytest.mark.parametrize(
    ("candidate", "text"),
    [
        (3, "a int"),
        (int, "the class int"),
        (Controller(), "a Controller"),
        (Path, "the class Path"),
    ],
)
def test_object_that_is_not_a_controller_is_rejected(candidate: Any, text: str) -> None:
    with pytest.raises(PluginError, match=f"{text}.* is not a covey.Controller"):
        bind("x", candidate)


def test_shared_base_class_needs_no_description(tmp_path: Path) -> None:
    code = VALID_CODE.replace("class Gpu(Controller)", "class Base(Controller): pass\nclass Gpu(Base)")
    assert bind("gpu", load_controller(tmp_path, code)).name == "gpu"


def test_description_is_found_beside_the_module_that_names_it(tmp_path: Path) -> None:
    """A class that inherits the description from another package finds it there."""
    base = load_controller(tmp_path)

    class Derived(base):  # type: ignore[misc]
        pass

    assert bind("gpu", Derived).name == "gpu"


def test_action_decorator_without_names_is_rejected() -> None:
    with pytest.raises(TypeError, match=r'@covey.action\("GpuDevice", "Reset"\)'):

        @action  # type: ignore[arg-type]
        def reset() -> None: ...


def test_found_copies_its_key() -> None:
    key = {"Index": 1}
    found = Found("Gpu", key=key, Model="x", class_name="too")
    key["Index"] = 2
    assert (found.class_name, found.key) == ("Gpu", {"Index": 1})
    assert found.attributes == {"Model": "x", "class_name": "too"}
    assert repr(found) == "Found('Gpu', key={'Index': 1}, …)"
