"""RPC handlers for `covey condition` and `covey response`.

Files are applied atomically. Command responses run as the daemon's user, so defining one requires the admin role.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from ....bus import wall_clock
from ....bus.messages import Role
from ....bus.rpc.client import Client
from ....bus.rpc.service import Request, verb
from ....config.expressions.predicate import FieldType
from ....config.suggestions import closest_match
from ....controllers.schema.classes import ClassDescription, from_wire
from ....controllers.schema.key_notation import names_resource
from ....controllers.schema.selection import field_types
from ....errors import BadExpression, CoveyError, Denied, NotFound, Refused, UsageError
from ...registry.client import read_all
from ...sections.plan import Stored
from ...sections.service import revision_of
from ..conditions.condition_sections import ConditionSections
from ..conditions.dry_run import Sample, back_test, tried_now
from ..conditions.evaluation import Rule
from ..conditions.responses import Responder, tell_story
from ..conditions.transitions import AlertTracker
from ..model.class_table import node_list
from ..model.condition_definitions import (
    BUILT_IN,
    CONDITIONS,
    EVERY_CLASS,
    FIRINGS,
    GUARD,
    RESPONSES,
    Condition,
    Record,
    Response,
    Transition,
)
from .change_router import audit
from .cluster_queries import ClusterQueries
from .condition_status import ConditionStatus, misfits
from .findings import class_findings, condition_findings, orphan_findings
from .large_results import LargeResults
from .orphans import defined_nodes, delete_all

CLEARS = 100
"""Records per transaction of `condition_clear`."""

TOUCH: dict[str, Any] = {"op": "put", "key": GUARD, "value": {}}


class ConditionHandlers:
    """RPC methods for conditions, responses and orphans."""

    _bus: Client
    _cluster: ClusterQueries
    _responder: Responder
    _status: ConditionStatus
    _alerts: AlertTracker
    _large: LargeResults

    @verb(Role.OPERATOR)
    async def condition_define(self, request: Request, *, text: str, file: str = "") -> dict[str, Any]:
        """Define the conditions and responses in a file, and return their names as `{conditions, responses}`.

        Replaces existing definitions with the same names. Raises InvalidFile with all findings. `warnings` is present
        if a condition does not fit every node's version of its class.
        """
        from ....config.conditions import classes_in, load_conditions

        data = text.encode()
        before = Stored(RESPONSES, await read_all(self._bus, RESPONSES)).revisions
        found = load_conditions(data, file, await self._attributes(classes_in(data)), before)
        if request.role < Role.ADMIN and any(response.command for response in found.responses.values()):
            raise Denied("a response with a command runs as the daemon's user", "defining it requires the admin role")
        new = {f"{CONDITIONS}{name}": value for name, value in found.plain("conditions").items()}
        new |= {f"{RESPONSES}{name}": value for name, value in found.plain("responses").items()}
        then = [{"op": "put", "key": key, "value": value} for key, value in new.items()]
        names = {"conditions": sorted(found.conditions), "responses": sorted(found.responses)}
        used = {name for one in found.conditions.values() for name in one.responses} - found.responses.keys()
        compare = [{"key": RESPONSES + name, "mod_revision": before[name]} for name in sorted(used)]
        await self._change(request, "condition_define", [*then, TOUCH], names, compare, "a response that the file uses")
        warnings = await self._misfits(found.plain("conditions"))
        return {**names, "warnings": warnings} if warnings else names

    @verb(Role.OPERATOR)
    async def condition_undefine(self, request: Request, *, name: str) -> dict[str, Any]:
        """Remove a condition and its history."""
        if (await self._definition(name)).get("built_in"):
            hint = "to turn it off, define a condition of that name with `event: 'false'`"
            raise Refused(f"the condition '{name}' is built in", hint)
        then = [{"op": "delete", "key": f"{CONDITIONS}{name}"}]
        await self._change(request, "condition_undefine", then, {"name": name})
        await self._forget(name)
        return {"name": name}

    @verb()
    async def condition_ls(self, *, built_in: bool = False) -> list[dict[str, Any]]:
        """List the conditions with their `fired` and `gone` alerts, whether they are `evaluable`, and any `problems`.

        Built-in conditions are listed if they have alerts, or if `built_in` is set.
        """
        rows = [one.summary() for one in await self._status.standings(await self._status.definitions())]
        return self._large.offer(
            [row for row in rows if built_in or not row.get("built_in") or row["fired"] or row["gone"]]
        )

    @verb()
    async def condition_show(self, *, name: str) -> dict[str, Any]:
        """Return a condition with its `problems` and `records`: recent transitions and outcomes per resource."""
        (standing,) = await self._status.standings({name: await self._definition(name)})
        return self._large.offer(standing.details())

    @verb(Role.OPERATOR)
    async def condition_clear(
        self, request: Request, *, name: str, key: str = "", of_node: int | None = None
    ) -> dict[str, Any]:
        """Acknowledge a condition's alerts whose resources are gone, and return them as `{name, cleared}`.

        `key` and `of_node` select among them. No responses run.
        """
        judged = msgspec.convert(await self._definition(name), Condition).judged
        gone = [
            (item, record)
            for item in await self._record_items(name)
            for record in [msgspec.convert(item["value"], Record)]
            if record.status(judged) == "gone" and of_node in (None, record.node)
            if not key or names_resource(key, record.id, record.key)
        ]
        if key and not gone:
            hint = "only alerts whose resource is gone can be cleared; see `covey condition show`"
            raise NotFound(f"the condition '{name}' has no gone alert for '{key}'", hint)
        for start in range(0, len(gone), CLEARS):
            part = gone[start : start + CLEARS]
            compare = [{"key": item["key"], "mod_revision": item["mod_revision"]} for item, _ in part]
            then = [{"op": "put", "key": item["key"], "value": _cleared(record)} for item, record in part]
            await self._change(request, "condition_clear", then, {"name": name, "count": len(part)}, compare)
        return {"name": name, "cleared": [{"node": one.node, "class": one.cls, "key": one.key} for _, one in gone]}

    @verb()
    async def condition_test(
        self, *, name: str, samples: tuple[dict[str, Any], ...] | None = None
    ) -> list[dict[str, Any]]:
        """Evaluate a condition without firing it, and return `{node, key, holds, values}` per resource.

        With `samples` from `covey resource watch -o json`, return `{at, what, node, key, values}` per transition.
        """
        condition = msgspec.convert(await self._definition(name), Condition)
        classes = sorted(self._cluster.variants.table.variants()) if condition.cls == EVERY_CLASS else [condition.cls]
        found: list[dict[str, Any]] = []
        for cls in classes:
            default, rules = await self._rules(condition, cls)
            if samples is None:
                rows = (await self._cluster.ls(cls, None, False, False))["items"]
                found += [one for row in rows for one in tried_now(rules.get(row["node"], default), [row])]
                continue
            read = _samples(samples, cls)
            for node in sorted({one.node for one in read}):
                found += back_test(rules.get(node) or default, [one for one in read if one.node == node])
        return found if samples is None else sorted(found, key=_at)

    @verb()
    async def undecided_local(self) -> list[dict[str, Any]]:
        """Count this node's resources that a condition lacks values for. Called by other nodes."""
        return self._alerts.undecided()

    @verb()
    async def findings(self) -> list[dict[str, Any]]:
        """Check conditions, orphans and class versions for `covey doctor`."""
        orphans, table = self._cluster.orphans, self._cluster.variants.table
        standings, plugins = await asyncio.gather(
            self._status.standings(await self._status.definitions()), orphans.plugins(await defined_nodes(self._bus))
        )
        found = await orphans.of(await orphans.stored_classes(), plugins)
        return [
            *(finding for standing in standings for finding in condition_findings(standing)),
            *orphan_findings({one: await orphans.count(one.cls, one.node) for one in found}),
            *class_findings([text for cls in table.variants() if (text := table.difference(cls))]),
        ]

    @verb(Role.ADMIN)
    async def purge(
        self, request: Request, *, name: str, skip_offline: bool = False, plan: bool = False
    ) -> dict[str, Any]:
        """Delete the orphaned resources and alerts of a plugin or class. With `plan`, only count them.

        Returns `{name, classes, resources, alerts, skipped: nodes, conditions}`; those conditions stay defined. Raises
        Refused if a node still has the plugin or, without `skip_offline`, does not respond.
        """
        found = await self._cluster.orphans.purge(name, skip_offline, plan)
        if not plan:
            await audit(self._bus, request.source, request.uid, "plugin_purge", "done", found)
        return found

    @verb(Role.ADMIN)
    async def response_test(self, *, name: str) -> dict[str, Any]:
        """Run a response once with test data, ignoring its time window. The outcome is in `ended`."""
        response = msgspec.convert((await self._response(name))["value"], Response)
        condition = Condition(cls="Host", event="", severity="info", summary="a test of the response")
        crossing = Transition(0, "fired", _now(), {"Test": True})
        record = Record("test", "", "Host", "test", {"Name": "test"}, self._responder.node.number)
        story = tell_story(condition, record, crossing)
        return {"name": name, "ended": await self._responder.carry_out(name, response, story)}

    @verb(Role.OPERATOR)
    async def response_undefine(self, request: Request, *, name: str) -> dict[str, Any]:
        """Remove a response. Fails if a condition uses it."""
        compare = [{"key": GUARD, "mod_revision": await revision_of(self._bus, GUARD)}]
        await self._response(name)
        users = [_name(item, CONDITIONS) for item in await self._users(name)]
        if users:
            raise Refused(
                f"the response '{name}' is used by {', '.join(users)}", "remove it from those conditions first"
            )
        then = [{"op": "delete", "key": f"{RESPONSES}{name}"}]
        await self._change(request, "response_undefine", then, {"name": name}, compare, "a condition")
        return {"name": name}

    @verb(Role.OPERATOR)
    async def response_ls(self) -> list[dict[str, Any]]:
        """List the response definitions, each with its `name`."""
        return [_named(item, RESPONSES) for item in await read_all(self._bus, RESPONSES)]

    @verb(Role.OPERATOR)
    async def response_show(self, *, name: str) -> dict[str, Any]:
        """Return a response, the `conditions` that use it and its `last` outcomes, newest first."""
        item = await self._response(name)
        last = [
            {"at": each.at, "condition": record.condition, "what": each.status, "node": record.node, "key": record.key}
            | {"outcome": each.outcomes.get(name, "due")}
            for record in await self._records()
            for each in record.last
            if name in each.due or name in each.outcomes
        ]
        users = [_name(found, CONDITIONS) for found in await self._users(name)]
        last = [each for each in last if each["condition"] in users]
        return {**_named(item, RESPONSES), "conditions": users, "last": sorted(last, key=_at, reverse=True)[:10]}

    def sections(self) -> ConditionSections:
        """Return the owner of the conditions and responses in a cluster file."""
        return ConditionSections(self._bus, self._attributes, self._misfits, self._forget)

    # --- inside ---------------------------------------------------------------------------------------------

    async def _misfits(self, conditions: Mapping[str, Any]) -> list[str]:
        """Return a warning for each version of a class that a condition does not fit."""
        return [
            f"the condition {name} is not evaluable on {node_list(problem.nodes)}: {problem.reason}"
            for name, value in conditions.items()
            for problem in misfits(msgspec.convert(value, Condition), await self._cluster.variants.of(value["class"]))
        ]

    async def _forget(self, name: str) -> None:
        """Delete the records of a condition that was removed."""
        # Nothing more can be recorded, since a record's transaction compares the definition. A built-in condition takes
        # over the records of the one that replaced it.
        if name not in BUILT_IN:
            await delete_all(self._bus, await self._record_items(name))

    async def _attributes(self, wanted: Iterable[str]) -> dict[str, list[Mapping[str, FieldType]]]:
        """Return the attributes of each variant of the wanted classes, and the names of all other classes."""
        found: dict[str, list[Mapping[str, FieldType]]] = {name: [] for name in self._cluster.variants.table.variants()}
        for name in set(wanted) & set(found):
            found[name] = [field_types(description) for description, _ in await self._descriptions(name)]
        return found

    async def _descriptions(self, cls: str) -> list[tuple[ClassDescription, list[int]]]:
        """Return the variants of a class, or raise the error that prevents describing it."""
        return [*await self._cluster.variants.of(cls)] or [(from_wire(await self._cluster.variants.describe(cls)), [])]

    async def _rules(self, condition: Condition, cls: str) -> tuple[Rule, dict[int, Rule | None]]:
        """Compile a condition: a default rule, and each node's rule or None. Raises BadExpression if none fits."""
        rules: dict[int, Rule | None] = {}
        fitting, problems = [], []
        for description, nodes in await self._descriptions(cls):
            try:
                fitting.append(Rule(condition, description))
                rules |= dict.fromkeys(nodes, fitting[-1])
            except BadExpression as problem:
                rules |= dict.fromkeys(nodes)
                problems.append(problem)
        if not fitting:
            raise problems[0]
        return fitting[0], rules

    async def _definition(self, name: str) -> dict[str, Any]:
        return _chosen("condition", await self._status.definitions(), name)

    async def _record_items(self, name: str) -> list[dict[str, Any]]:
        return [item for item in await read_all(self._bus, FIRINGS) if item["value"]["condition"] == name]

    async def _records(self) -> list[Record]:
        return [msgspec.convert(item["value"], Record) for item in await read_all(self._bus, FIRINGS)]

    async def _users(self, response: str) -> list[dict[str, Any]]:
        items = await read_all(self._bus, CONDITIONS)
        return [item for item in items if response in item["value"].get("responses", ())]

    async def _response(self, name: str) -> dict[str, Any]:
        items = await read_all(self._bus, RESPONSES)
        return _chosen("response", {_name(item, RESPONSES): item for item in items}, name)

    async def _change(
        self,
        request: Request,
        what: str,
        then: list[dict[str, Any]],
        about: dict[str, Any],
        compare: Iterable[dict[str, Any]] = (),
        compared: str = "an alert",
    ) -> None:
        outcome = "done"
        try:
            if not (await self._bus.call("registry", "txn", compare=list(compare), then=then))["succeeded"]:
                raise Refused(f"{compared} changed in the meantime", "run the command again")
        except CoveyError as problem:
            outcome = problem.code
            raise
        finally:
            await audit(self._bus, request.source, request.uid, what, outcome, about)


def _chosen(kind: str, known: Mapping[str, dict[str, Any]], name: str) -> dict[str, Any]:
    if name not in known:
        near = closest_match(name, known)
        hint = f"did you mean {near}?" if near else f"`covey {kind} ls` lists them"
        raise NotFound(f"there is no {kind} '{name}'", hint)
    return known[name]


def _samples(lines: Iterable[Mapping[str, Any]], cls: str) -> list[Sample]:
    try:
        return [msgspec.convert(each, Sample) for each in lines if each.get("class") == cls]
    except msgspec.ValidationError as problem:
        hint = "record with `covey resource watch CLASS -o json`"
        raise UsageError(f"invalid resource recording: {problem}", hint) from None


def _cleared(record: Record) -> Any:
    cleared = msgspec.structs.replace(Transition.to("cleared", _now()), number=record.number + 1)
    return msgspec.to_builtins(record.crossed(record.judged, cleared))


def _now() -> str:
    return wall_clock.now().isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _name(item: dict[str, Any], prefix: str) -> str:
    name: str = item["key"].removeprefix(prefix)
    return name


def _named(item: dict[str, Any], prefix: str) -> dict[str, Any]:
    return {"name": _name(item, prefix), **item["value"]}


def _at(found: dict[str, Any]) -> str:
    at: str = found["at"]
    return at
