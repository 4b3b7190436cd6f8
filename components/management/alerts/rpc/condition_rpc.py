"""RPC handlers for `covey condition` and `covey response`.

Files are applied atomically. Commands and webhooks have the daemon's rights, so defining one requires the admin role.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from itertools import batched
from typing import Any

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, verb
from covey.bus.rpc.services.withheld import WITHHELD, may_see_data, withhold
from covey.bus.wall_clock import current_timestamp
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.cluster_file import Origin
from covey.components.interfaces.conditions import (
    Cleared,
    ClearedAlert,
    ConditionDetails,
    ConditionSummary,
    Defined,
    Evaluation,
    ResponseDefinition,
    ResponseDetails,
    ResponseOutcome,
    ResponseTrial,
    Undefined,
)
from covey.components.interfaces.health import Finding
from covey.components.interfaces.registry import Comparison, Operation, RegistryEntry, call_registry
from covey.components.interfaces.resources import Purged
from covey.components.management.alerts.conditions.abandoned_alerts import end_alerts
from covey.components.management.alerts.conditions.condition_sections import ConditionSections, definition_changes
from covey.components.management.alerts.conditions.definition_watch import decode_response
from covey.components.management.alerts.conditions.delivery import Attempt
from covey.components.management.alerts.conditions.dry_run import Sample, evaluate_rows, replay_recording
from covey.components.management.alerts.conditions.evaluation import Rule
from covey.components.management.alerts.conditions.response_checks import (
    check_local_files,
    destination_warnings,
    exposure_warnings,
    find_unusable_files,
    needs_admin,
)
from covey.components.management.alerts.conditions.responses import Responder
from covey.components.management.alerts.conditions.transitions import AlertTracker
from covey.components.management.alerts.definitions import (
    BUILT_IN_CONDITIONS,
    CLEARED_KEY,
    CONDITIONS_PREFIX,
    DEFINITIONS_GUARD_KEY,
    EVERY_CLASS,
    RECORDS_PREFIX,
    RESPONSES_PREFIX,
    Condition,
    Record,
    Transition,
    Webhook,
)
from covey.components.management.alerts.messages import Undecided
from covey.components.resources.host import Classes, ResourcesHost
from covey.components.resources.model.health_classes import HEALTH_CLASSES, NODE_HEALTH
from covey.components.resources.rpc.change_router import audit
from covey.components.resources.rpc.class_variants import Variant
from covey.components.resources.rpc.orphans import defined_nodes, delete_all
from covey.components.sections.plan import Stored
from covey.components.sections.service import commit_settings, read_stored, revision_of
from covey.config.expressions.predicate import FieldType
from covey.config.hints.suggestions import closest_match
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.key_notation import Key, names_resource, to_key_text
from covey.controllers.schema.queries import RowListing
from covey.controllers.schema.selection import field_types
from covey.errors import BadExpression, CoveyError, Denied, NotFound, Refused, UsageError
from msgspec import UNSET

from .condition_status import ConditionStatus, find_incompatibilities, read_definition
from .findings import (
    class_findings,
    condition_findings,
    hidden_class_findings,
    orphan_findings,
    taken_name_findings,
    webhook_findings,
)
from .health_queries import HealthQueries
from .silence_rpc import SilenceHandlers, silence_findings

MAX_CLEARS_PER_TRANSACTION = 100

TOUCH_GUARD_KEY = Operation("put", DEFINITIONS_GUARD_KEY, {})


class ConditionHandlers(SilenceHandlers):
    """RPC methods for conditions, responses and orphans."""

    def __init__(self, host: ResourcesHost, health: HealthQueries, responder: Responder, alerts: AlertTracker) -> None:
        self._bus = host.context.bus
        self._clock = host.clock
        self._cluster = host.cluster
        self._large_results = host.large_results
        self._health = health
        self._responder = responder
        self._alerts = alerts
        self._status = ConditionStatus(host, health)

    @verb(Role.OPERATOR)
    async def condition_define(self, request: Request, *, text: str, file: str = "") -> Defined:
        """Define the conditions and responses in a file, and return their names as `{conditions, responses}`.

        Replaces existing definitions with the same names. Raises InvalidFile with all findings. `warnings` is present
        if a condition does not fit every node's class or may notify nobody, or a webhook has a problem.
        """
        from covey.components.management.alerts.conditions.review import review_definitions
        from covey.components.management.alerts.models.conditions import classes_in, load_conditions

        data = text.encode()
        stored = await self._read_responses()
        attributes = await self._class_attributes(classes_in(data))
        parsed = load_conditions(data, file, attributes, stored.values)
        responses = parsed.plain("responses")
        for name, response in responses.items():
            _require_role(request, stored.values.get(name), response)
        new = {f"{CONDITIONS_PREFIX}{name}": value for name, value in parsed.plain("conditions").items()}
        new |= {f"{RESPONSES_PREFIX}{name}": value for name, value in responses.items()}
        conditions = (await read_stored(self._bus, CONDITIONS_PREFIX)).values
        errors, warnings = await review_definitions(
            {**conditions, **parsed.plain("conditions")}, {**stored.values, **responses}, new, self._describe
        )
        if errors:
            load_conditions(data, file, attributes, stored.values, errors)  # This raises them with their positions.
        then = [Operation("put", key, value) for key, value in new.items()]
        names = {"conditions": sorted(parsed.conditions), "responses": sorted(parsed.responses)}
        checked = {name for condition in parsed.conditions.values() for name in condition.responses} - responses.keys()
        if request.role < Role.ADMIN:  # An admin may have given one of them a command or a webhook since it was read.
            checked |= responses.keys()
        compare = [Comparison(RESPONSES_PREFIX + name, stored.revisions.get(name, 0)) for name in sorted(checked)]
        await self._commit(
            request, "condition_define", [*then, TOUCH_GUARD_KEY], names, compare, "a response that the file uses"
        )
        warnings += await self._find_incompatibilities(parsed.plain("conditions"))
        warnings += exposure_warnings(responses) + destination_warnings(stored.values, responses)
        warnings += [message for _, message in await find_unusable_files(self._bus, responses)]
        return Defined(names["conditions"], names["responses"], warnings or UNSET)

    @verb(Role.OPERATOR)
    async def condition_undefine(self, request: Request, *, name: str) -> Undefined:
        """Remove a condition and its history, and end its alerts."""
        if (await self._require_definition(name)).get("built_in"):
            hint = "to turn it off, define a condition of that name with `event: 'false'`"
            raise Refused(f"the condition '{name}' is built in", hint)
        then = [Operation("delete", f"{CONDITIONS_PREFIX}{name}")]
        await self._commit(request, "condition_undefine", then, {"name": name})
        await self._delete_records(name)
        return Undefined(name)

    @verb(Role.LOOK, read_only=True)
    async def condition_ls(self, request: Request, *, built_in: bool = False) -> list[ConditionSummary]:
        """List the conditions with their `fired` and `gone` alerts, whether they are `evaluable`, and any `problems`.

        Built-in conditions are listed if they have alerts or failing responses, or if `built_in` is set.
        A caller below operator gets no expressions, summaries or reasons.
        """
        rows = [report.summary() for report in await self._status.reports(await self._status.definitions())]
        if not built_in:
            rows = [row for row in rows if not row.built_in or any((row.fired, row.gone, row.failing))]
        if not may_see_data(request):
            rows = [_status_of(row) for row in rows]
        return self._large_results.return_or_store(rows)

    @verb(Role.OPERATOR, read_only=True)
    async def condition_show(self, *, name: str) -> ConditionDetails:
        """Return a condition with its `problems` and `records`: recent transitions and outcomes per resource."""
        (report,) = await self._status.reports({name: await self._require_definition(name)})
        return self._large_results.return_or_store(report.details())

    @verb(Role.OPERATOR)
    async def condition_clear(
        self, request: Request, *, name: str, key: Key = "", of_node: int | None = None
    ) -> Cleared:
        """Acknowledge a condition's alerts whose resources are gone, and return them as `{name, cleared}`.

        `key` and `of_node` select among them. Responses with `on: both` receive the state `cleared`.
        """
        rules_digest = msgspec.convert(await self._require_definition(name), Condition).rules_digest
        gone = [
            (item, record)
            for item in await self._read_record_items(name)
            for record in [msgspec.convert(item.value, Record)]
            if record.status(rules_digest) == "gone" and of_node in (None, record.node)
            if key == "" or names_resource(to_key_text(record.cls, key), record.id, record.key)
        ]
        if key and not gone:
            hint = "only alerts whose resource is gone can be cleared; see `covey condition show`"
            raise NotFound(f"the condition '{name}' has no gone alert for '{key}'", hint)
        for batch in batched(gone, MAX_CLEARS_PER_TRANSACTION):
            compare = [Comparison(item.key, item.mod_revision) for item, _ in batch]
            then = [Operation("put", item.key, _cleared_value(record)) for item, record in batch]
            then.append(Operation("put", CLEARED_KEY, {}))
            await self._commit(request, "condition_clear", then, {"name": name, "count": len(batch)}, compare)
        return Cleared(name, [ClearedAlert(record.node, record.cls, record.key) for _, record in gone])

    @verb(Role.OPERATOR, read_only=True)
    async def condition_test(self, *, name: str, samples: tuple[dict[str, Any], ...] | None = None) -> list[Evaluation]:
        """Evaluate a condition without firing it, and return `{node, key, holds, values}` per resource.

        With `samples` from `covey resource watch -o json`, return `{at, what, node, key, values}` per transition.
        """
        condition = msgspec.convert(await self._require_definition(name), Condition)
        classes = sorted(self._cluster.variants.table.variants()) if condition.cls == EVERY_CLASS else [condition.cls]
        results: list[Evaluation] = []
        for cls in classes:
            default, rules = await self._compile_rules(condition, cls)
            if samples is None:
                is_health = await self._health.includes(cls)
                listing = self._health.ls(cls, None, False) if is_health else self._cluster.ls(cls, None, False, False)
                rows = (await listing).items
                results += [entry for row in rows for entry in evaluate_rows(rules.get(row.node, default), [row])]
                continue
            decoded = _decode_samples(samples, cls)
            for node in sorted({entry.node for entry in decoded}):
                results += replay_recording(
                    rules.get(node) or default, [entry for entry in decoded if entry.node == node]
                )
        return results if samples is None else sorted(results, key=lambda entry: entry.at or "")

    @verb(Role.OPERATOR, read_only=True, routine="checks")
    async def undecided_local(self) -> list[Undecided]:
        """Count this node's resources that a condition lacks values for. Called by other nodes."""
        return [*self._alerts.undecided(), *self._health.monitor.undecided()]

    @verb(Role.OPERATOR, read_only=True)
    async def health_local(self) -> RowListing:
        """Return this node's `NodeHealth` as `{items, warnings}`. Called by other nodes."""
        return await self._health.list_here(NODE_HEALTH, fresh=True)

    @verb(Role.OPERATOR, read_only=True, routine="checks")
    async def health_alerts_local(self) -> list[Record]:
        """Return the records of the alerts that this node keeps about itself. Called by other nodes."""
        return list(self._health.monitor.local_alerts.records())

    async def check_conditions_and_classes(self) -> list[Finding]:
        """Return the findings for `covey doctor`."""
        orphans, table = self._cluster.orphans, self._cluster.variants.table
        definitions, responses = await self._status.definitions(), await self._read_responses()
        nodes = await defined_nodes(self._bus, table.names)
        reports, plugins, unusable, limit_findings = await asyncio.gather(
            self._status.reports(definitions),
            orphans.plugins(nodes),
            find_unusable_files(self._bus, responses.values),
            self._cluster.limit_findings(),
        )
        orphaned = await orphans.find(await orphans.stored_classes(), plugins)
        return [
            *(finding for report in reports for finding in condition_findings(report, table.names)),
            *webhook_findings(unusable),
            *limit_findings,
            *await silence_findings(self._bus, self._clock),
            *hidden_class_findings(self._health.monitor.classes.available()),
            *await asyncio.to_thread(taken_name_findings, table.rows(), table.names),
            *orphan_findings(
                {orphan: await orphans.count(orphan.cls, orphan.node) for orphan in orphaned}, table.names
            ),
            *class_findings([text for cls in table.variants() if (text := table.difference(cls))]),
        ]

    @verb(Role.ADMIN)
    async def purge(self, request: Request, *, name: str, skip_offline: bool = False, plan: bool = False) -> Purged:
        """Delete the orphaned resources and alerts of a plugin or class. With `plan`, only count them.

        Returns `{name, classes, resources, alerts, skipped: nodes, conditions}`; those conditions stay defined. Raises
        Refused if a node still has the plugin or, without `skip_offline`, does not respond.
        """
        left = await self._cluster.orphans.find_purgeable(name, skip_offline)
        classes = sorted({cls for cls, _ in left.locations})
        records = await read_prefix(self._bus, RECORDS_PREFIX)
        alerts = [item for item in records if (item.value["class"], item.value["node"]) in left.locations]
        conditions = (await read_stored(self._bus, CONDITIONS_PREFIX)).values
        affected = [condition for condition, value in conditions.items() if value["class"] in classes]
        result = Purged(
            name, classes, len(left.resources), len(alerts), skipped=left.skipped_nodes, conditions=affected
        )
        if not plan:
            # Alerts go first: after an interruption, the remaining resources still identify the plugin.
            await end_alerts(self._bus, alerts, "the plugin was purged")
            await self._cluster.orphans.purge(left)
            await audit(self._bus, request.source, request.uid, "plugin_purge", "done", msgspec.structs.asdict(result))
        return result

    @verb(Role.ADMIN)
    async def response_test(self, *, name: str) -> ResponseTrial:
        """Run a response once with test data, ignoring its time window. Returns `{name, ended, failed}`."""
        response = decode_response(await self._require_response(name))
        condition = Condition(cls="Host", event="", severity="info", summary="a test of the response")
        transition = Transition(0, "fired", current_timestamp(), {"Test": True})
        record = Record("test", "", "Host", "test", {"Name": "test"}, self._responder.node.number)
        attempt = Attempt("", name, response, condition, record, transition)
        try:
            outcome = await self._responder.run_response(attempt, self._responder.node.name)
        except CoveyError as error:
            return ResponseTrial(name, error.message, failed=True)
        return ResponseTrial(name, outcome, failed=False)

    @verb(Role.COMPONENT)
    async def check_webhooks(self, *, webhooks: dict[str, Webhook]) -> dict[str, str]:
        """Return the reason for each webhook whose files this node cannot use. Called by other nodes."""
        return await asyncio.to_thread(check_local_files, webhooks)

    @verb(Role.OPERATOR)
    async def response_undefine(self, request: Request, *, name: str) -> Undefined:
        """Remove a response. Fails if a condition uses it."""
        compare = [Comparison(DEFINITIONS_GUARD_KEY, await revision_of(self._bus, DEFINITIONS_GUARD_KEY))]
        _require_role(request, await self._require_response(name), None)
        conditions = (await read_stored(self._bus, CONDITIONS_PREFIX)).values
        users = [user for user, condition in conditions.items() if name in condition.get("responses", ())]
        if users:
            raise Refused(
                f"the response '{name}' is used by {', '.join(users)}", "remove it from those conditions first"
            )
        then = [Operation("delete", f"{RESPONSES_PREFIX}{name}")]
        await self._commit(request, "response_undefine", then, {"name": name}, compare, "a condition")
        return Undefined(name)

    @verb(Role.OPERATOR, read_only=True)
    async def response_ls(self) -> list[ResponseDefinition]:
        """List the response definitions, each with its `name`."""
        responses = (await self._read_responses()).values
        return [read_definition(name, stored, ResponseDefinition) for name, stored in responses.items()]

    @verb(Role.OPERATOR, read_only=True)
    async def response_show(self, *, name: str) -> ResponseDetails:
        """Return a response, the `conditions` that use or inherit it, and its `last` outcomes, newest first."""
        definition = read_definition(name, await self._require_response(name), ResponseDefinition)
        records = [msgspec.convert(item.value, Record) for item in await read_prefix(self._bus, RECORDS_PREFIX)]
        last = [
            ResponseOutcome(
                entry.at, record.condition, entry.status, record.node, record.key, _outcome(record, entry, name)
            )
            for record in records
            for entry in record.last
            if name in entry.due or name in entry.outcomes
        ]
        users = [user for user, each in (await self._status.definitions()).items() if name in each.get("responses", ())]
        last = sorted((entry for entry in last if entry.condition in users), key=lambda entry: entry.at, reverse=True)
        return ResponseDetails(**msgspec.structs.asdict(definition), conditions=users, last=last[:10])

    def sections(self) -> ConditionSections:
        """Return the owner of the conditions and responses in a cluster file."""
        return ConditionSections(
            self._bus, self._class_attributes, self._describe, self._find_incompatibilities, self._delete_records
        )

    async def _find_incompatibilities(self, conditions: Mapping[str, Any]) -> list[str]:
        """Return a warning for each version of a class that a condition does not fit."""
        return [
            f"the condition {name} is not evaluable on {self._cluster.names.format(problem.nodes)}: {problem.reason}"
            for name, value in conditions.items()
            for problem in find_incompatibilities(
                msgspec.convert(value, Condition), await self._cluster.variants.fetch_variants(value["class"])
            )
        ]

    async def find_misfit_conditions(self, classes: Classes) -> list[str]:
        """Return why this node cannot evaluate conditions with these versions of some classes, or without them."""
        messages = []
        for name, value in (await read_stored(self._bus, CONDITIONS_PREFIX)).values.items():
            cls = value["class"]
            if cls not in classes:
                continue
            reasons = [f"this node no longer has the class {cls}"]
            if description := classes[cls]:
                problems = find_incompatibilities(msgspec.convert(value, Condition), [Variant(description, [])])
                reasons = [problem.reason for problem in problems]
            messages += [f"the condition {name} is not evaluable: {reason}" for reason in reasons]
        return messages

    async def _delete_records(self, name: str) -> None:
        """Delete the records of a removed condition, except those that their nodes delete after sending an end."""
        # No alert can fire any more, since a record's transaction compares the definition. A built-in condition takes
        # over the records of the one that replaced it.
        built_in, items = BUILT_IN_CONDITIONS.get(name), await self._read_record_items(name)
        items = [item for item in items if item.value_as(Record).is_settled]
        await delete_all(
            self._bus, [item for item in items if not built_in or not built_in.covers(item.value["class"])]
        )

    async def _class_attributes(self, classes: Iterable[str]) -> dict[str, list[Mapping[str, FieldType]]]:
        """Return the attributes of each variant of the wanted classes, and the names of all other classes."""
        attributes: dict[str, list[Mapping[str, FieldType]]] = {
            name: [] for name in (*self._cluster.variants.table.variants(), *HEALTH_CLASSES)
        }
        for name in set(classes) & set(attributes):
            attributes[name] = [field_types(description) for description, _ in await self._descriptions(name)]
        return attributes

    async def _descriptions(self, cls: str) -> list[tuple[ClassDescription, list[int]]]:
        """Return the variants of a class, or raise the error that prevents describing it."""
        if await self._health.includes(cls):
            return [(self._health.descriptions[cls], [])]
        return [*await self._cluster.variants.fetch_variants(cls)] or [(await self._cluster.variants.describe(cls), [])]

    async def _describe(self, cls: str) -> list[ClassDescription]:
        return [description for description, _ in await self._descriptions(cls)]

    async def _compile_rules(self, condition: Condition, cls: str) -> tuple[Rule, dict[int, Rule | None]]:
        """Compile a condition: a default rule, and each node's rule or None. Raises BadExpression if none fits."""
        rules: dict[int, Rule | None] = {}
        fitting, errors = [], []
        for description, nodes in await self._descriptions(cls):
            try:
                fitting.append(Rule(condition, description))
                rules |= dict.fromkeys(nodes, fitting[-1])
            except BadExpression as error:
                rules |= dict.fromkeys(nodes)
                errors.append(error)
        if not fitting:
            raise errors[0]
        return fitting[0], rules

    async def _require_definition(self, name: str) -> dict[str, Any]:
        return _require_named("condition", await self._status.definitions(), name)

    async def _read_record_items(self, name: str) -> list[RegistryEntry]:
        return [item for item in await read_prefix(self._bus, RECORDS_PREFIX) if item.value["condition"] == name]

    async def _read_responses(self) -> Stored:
        return await read_stored(self._bus, RESPONSES_PREFIX)

    async def _require_response(self, name: str) -> dict[str, Any]:
        return _require_named("response", (await self._read_responses()).values, name)

    async def _commit(
        self,
        request: Request,
        operation: str,
        then: list[Operation],
        details: dict[str, Any],
        compare: Sequence[Comparison] = (),
        compared: str = "an alert",
    ) -> None:
        outcome = "done"
        operations = msgspec.to_builtins(then)
        try:
            if changes := definition_changes(operations):
                origin = Origin(operation.replace("_", " "), request.uid, request.node)
                succeeded = await commit_settings(self._bus, origin, msgspec.to_builtins(compare), operations, changes)
            else:
                succeeded = (await call_registry(self._bus).txn(compare=tuple(compare), then=tuple(then))).succeeded
            if not succeeded:
                raise Refused(f"{compared} changed in the meantime", "run the command again")
        except CoveyError as error:
            outcome = error.code
            raise
        finally:
            await audit(self._bus, request.source, request.uid, operation, outcome, details)


def _require_role(request: Request, before: Mapping[str, Any] | None, after: Mapping[str, Any] | None) -> None:
    if request.role < Role.ADMIN and needs_admin(before, after):
        message = "a response with a command or a webhook runs as the daemon's user"
        raise Denied(message, "defining, changing or removing it requires the admin role")


def _require_named(kind: str, known: Mapping[str, dict[str, Any]], name: str) -> dict[str, Any]:
    if name not in known:
        suggestion = closest_match(name, known)
        hint = f"did you mean {suggestion}?" if suggestion else f"`covey {kind} ls` lists them"
        raise NotFound(f"there is no {kind} '{name}'", hint)
    return known[name]


def _decode_samples(lines: Iterable[Mapping[str, Any]], cls: str) -> list[Sample]:
    try:
        return [msgspec.convert(line, Sample) for line in lines if line.get("class") == cls]
    except msgspec.ValidationError as error:
        hint = "record with `covey resource watch CLASS -o json`"
        raise UsageError(f"invalid resource recording: {error}", hint) from None


def _cleared_value(record: Record) -> Any:
    cleared = Transition.to("cleared", current_timestamp(), reason="an operator cleared the alert")
    cleared = msgspec.structs.replace(cleared, number=record.number + 1)
    return msgspec.to_builtins(record.with_transition(record.rules_digest, cleared))


def _outcome(record: Record, transition: Transition, name: str) -> str:
    if outcome := transition.outcomes.get(name):
        return outcome
    failure = record.failures.get(name)
    return f"retrying: {failure.reason}" if failure and failure.number == transition.number else "due"


def _status_of(row: ConditionSummary) -> ConditionSummary:
    replace = msgspec.structs.replace
    row = replace(row, select=UNSET, event=withhold(row.event), rearm=UNSET, summary=UNSET)
    if row.problems:
        row = replace(row, problems=[replace(each, reason=WITHHELD, hint="") for each in row.problems])
    if row.failing:
        row = replace(row, failing=[replace(each, reason=WITHHELD) for each in row.failing])
    return row
