"""Imports a version of a shipped plugin, and tries its options. This runs in a short-lived process."""

from importlib.metadata import EntryPoints, distributions

import msgspec
from covey.components.dcm.plugins.declaration import COMPONENTS_GROUP
from covey.components.dcm.plugins.loading import read_declaration
from covey.components.sections.plan import FUNCTION
from covey.controllers.api.base import GROUP as CONTROLLERS_GROUP
from covey.controllers.runtime.trial import OptionProblem, Trial, TrialRequest, inspect_controller, try_controller

HOOKS_GROUP = "covey"


class PackageRequest(msgspec.Struct, frozen=True):
    """The plugin `trial.controller` of an unpacked package. Unless it `runs` here, its options open no file."""

    directory: str
    package: str
    trial: TrialRequest
    runs: bool


class PackageTrial(msgspec.Struct, frozen=True):
    """The result. `refusal` says why the package cannot be shipped with any options, and `hint` what to do."""

    refusal: str = ""
    hint: str = ""
    controller: Trial | None = None
    sections: list[str] = []
    knows_classes: bool = True
    """False for a controller with `describe()`, unless it would run on the node."""


def inspect_package(request: PackageRequest) -> PackageTrial:
    """Load the controller and the component of one name. Never raises for what they do."""
    name = request.trial.controller
    project = next(iter(distributions(name=request.package, path=[request.directory])), None)
    entries = project.entry_points if project else EntryPoints(())
    if HOOKS_GROUP in entries.groups:
        refusal = f"it has hooks, middleware or commands (the entry-point group `{HOOKS_GROUP}`), which are not shipped"
        return PackageTrial(refusal, "install it with pip on each node, or move those to a package of their own")
    controllers = entries.select(group=CONTROLLERS_GROUP).names
    components = entries.select(group=COMPONENTS_GROUP).names
    if name not in controllers | components:
        available = ", ".join(sorted(controllers | components)) or "none"
        return PackageTrial(f"it has no controller or component '{name}'", f"for `Name`, it has: {available}")

    result = _inspect_component(name) if name in components else PackageTrial()
    if result.refusal or name not in controllers:
        return result
    trial = try_controller(request.trial) if request.runs else inspect_controller(request.trial)
    if trial.load_failure:
        trial = Trial(problems=[OptionProblem((), trial.load_failure)])
    elif trial.problems and not request.runs:
        return msgspec.structs.replace(result, controller=Trial(), knows_classes=False)
    return msgspec.structs.replace(result, controller=trial)


def _inspect_component(name: str) -> PackageTrial:
    inspection = read_declaration(name)
    if inspection.declaration is None:
        return PackageTrial(f"its component cannot be loaded: {inspection.problem or 'it declares none'}")
    functions = [each for each in inspection.declaration.offers if each.startswith(FUNCTION)]
    return PackageTrial(sections=[each.removeprefix(FUNCTION) for each in functions])
