"""Finds the declarations that would stop covey's systemd unit, or that contradict a failover service."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from covey.bus.rpc.client import Client
from covey.components.management.declared.model.declaration import GUARD_KEY, PREFIX, SECTION
from covey.components.records import failover
from covey.components.resources.rpc.failover_rules import LIFECYCLE_ACTIONS, controls_unit
from covey.components.sections.plan import GUARDS, ClusterFile, Plan
from covey.components.sections.section import locate_problems
from covey.components.sections.service import read_stored, revision_of
from covey.config.loading.findings import Finding, Problem
from covey.controllers.schema.key_notation import UNIT_CLASS, to_key_text

DEFAULT_UNIT = "covey.service"

INTERRUPTING_ACTIONS = ("Restart", "Stop")


async def check_declared_units(bus: Client, file: ClusterFile, plan: Plan) -> list[Finding]:
    """Return the errors in the plan of a whole file. Each node checks the aliases, which only it knows."""
    declared, defined = _written(plan, PREFIX), _written(plan, failover.SERVICES)
    if not (any(_declared_units(declared)) or any(_failover_units(defined)) or any(_own_unit_actions(declared))):
        return []
    services = await read_planned(bus, plan, failover.SERVICES, GUARDS + "failover")
    problems = find_unit_problems(await read_planned(bus, plan, PREFIX, GUARD_KEY), services, declared, defined)
    return await locate_problems(file, problems)


async def warn_of_refused_actions(bus: Client, plan: Plan) -> list[str]:
    """Return a warning for each `on_change` of the changed declarations that only failover may run."""
    declared = {name: entry for name, entry in _written(plan, PREFIX).items() if entry.get("on_change")}
    if not declared:
        return []
    services = await read_planned(bus, plan, failover.SERVICES, GUARDS + "failover")
    warnings = []
    for name, entry in declared.items():
        for trigger in entry["on_change"]:
            for service, definition in services.items():
                if any(_starts_or_stops(trigger, resource) for resource in definition.get("resources", ())):
                    warnings.append(
                        f"{SECTION}/{name}: {trigger['action']} will be refused while the failover service {service} "
                        f"runs; use an action that reloads it, or `covey failover restart {service}` afterwards"
                    )
    return warnings


def _starts_or_stops(trigger: Mapping[str, Any], resource: Mapping[str, Any]) -> bool:
    """Return whether an item of `on_change` would start or stop a resource of a failover service."""
    cls = resource["class"]
    if trigger["class"] != cls or to_key_text(cls, trigger.get("key", "")) != to_key_text(cls, resource["key"]):
        return False
    return trigger["action"] in (*LIFECYCLE_ACTIONS, resource.get("start"), resource.get("stop"))


def find_unit_problems(
    declarations: Mapping[str, Any], services: Mapping[str, Any], declared: Collection[str], defined: Collection[str]
) -> list[Problem]:
    """Check both sections, as stored or as written. `declared` and `defined` name the entries that the file changes."""
    services_by_unit = dict(_failover_units(services))
    problems = []
    for name, unit, values in _declared_units(declarations):
        if name in declared and values.get("ShouldRun") in (False, "false") and unit in (DEFAULT_UNIT, _own_unit()):
            message, hint = f"{unit} runs covey itself, so it cannot be declared stopped", "use `covey node offline`"
            problems.append(Problem((SECTION, name), "cluster.refused", message, hint, at_key=True))
        service = services_by_unit.get(unit)
        if service and controls_unit(UNIT_CLASS, values) and (name in declared or service in defined):
            path = (SECTION, name) if name in declared else ("failover", service)
            message = f"the failover service {service} starts and stops {unit}, and so does {SECTION}/{name}"
            hint = "declare only `StartAtBoot: false` for that unit, or remove the declaration with --prune"
            problems.append(Problem(path, "cluster.in_use", message, hint, at_key=True))
    for name, index, unit in _own_unit_actions({name: declarations[name] for name in declared}):
        message = f"{unit} runs covey itself, so `on_change` cannot restart or stop it"
        hint = "covey would run the unfinished action again at each start; use `Reload`, or `covey node restart`"
        problems.append(Problem((SECTION, name, "on_change", index), "cluster.refused", message, hint))
    return problems


def _own_unit_actions(declarations: Mapping[str, Any]) -> Iterator[tuple[str, int, str]]:
    """Yield the declaration's name, the position and the unit of each action in `on_change` that would end covey."""
    for name, entry in declarations.items():
        for index, trigger in enumerate(entry.get("on_change") or ()):
            if trigger["class"] != UNIT_CLASS or trigger["action"] not in INTERRUPTING_ACTIONS:
                continue
            unit = to_key_text(UNIT_CLASS, trigger.get("key", "")).removeprefix("Name=")
            if unit in (DEFAULT_UNIT, _own_unit()):
                yield name, index, unit


def _written(plan: Plan, prefix: str) -> dict[str, Any]:
    return {key.removeprefix(prefix): value for key, value in plan.put.items() if key.startswith(prefix)}


async def read_planned(bus: Client, plan: Plan, prefix: str, guard_key: str) -> dict[str, Any]:
    """Return the entries of a section as the plan leaves them. The plan then fails if another apply changes one."""
    plan.compare.setdefault(guard_key, await revision_of(bus, guard_key))
    stored, deleted = (await read_stored(bus, prefix)).values, set(plan.delete)
    return {name: value for name, value in stored.items() if prefix + name not in deleted} | _written(plan, prefix)


def _declared_units(declarations: Mapping[str, Any]) -> Iterator[tuple[str, str, Mapping[str, Any]]]:
    """Yield the name, unit and values of each declaration of a unit, and of each variant for a node."""
    for name, entry in declarations.items():
        if entry["class"] != UNIT_CLASS:
            continue
        overridden = [entry["values"] | override for override in entry.get("per_node", {}).values()]
        for values in (entry["values"], *overridden):
            yield name, to_key_text(UNIT_CLASS, values.get("Name", "")), values


def _failover_units(services: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each unit that a failover service starts and stops, with the name of that service."""
    for name, service in services.items():
        for resource in service.get("resources", ()):
            if resource["class"] == UNIT_CLASS and not resource.get("check_only"):
                yield to_key_text(UNIT_CLASS, resource["key"]), name


def _own_unit() -> str:
    from covey.controllers.builtin.service.cgroups import find_own_unit

    return find_own_unit()
