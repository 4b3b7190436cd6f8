"""Checks the apps of a valid plan against their nodes, and against the section `applications`."""

import asyncio
from collections.abc import Iterator, Mapping
from typing import Any

from covey.components.client.features import require_feature
from covey.components.dcm.node.state import LocalNode
from covey.components.interfaces.resources import call_resources
from covey.components.management.cluster_file.declared_units import read_planned
from covey.components.management.declared.apply.parsing import as_declarations, problem_at
from covey.components.management.declared.model.declaration import GUARD_KEY, PREFIX, Declaration, split_by_node
from covey.components.management.declared.model.selectors import bind_selectors
from covey.components.management.declared.store.content_store import TRANSFER_TIMEOUT_SECONDS
from covey.components.records.registry_keys import APPLICATIONS_PREFIX
from covey.components.sections.plan import APPLICATIONS_SECTION, GUARDS, Plan
from covey.components.sections.service import read_stored
from covey.config.capabilities import PACKAGES
from covey.config.hints.suggestions import format_some
from covey.config.loading.findings import Problem
from covey.config.local_users import uids_of
from covey.controllers.builtin.app.host_checks import check_node
from covey.controllers.packages.manifest import APP_CLASS, PACKAGE_ATTRIBUTE, Manifest, decode_manifest
from covey.controllers.packages.platform import find_misfits
from covey.controllers.schema.content import is_content_reference
from covey.errors import Failed, KeyNotFound, Refused

from .hosts import Obstacle, survey_hosts
from .trials import Host


class AppCheck:
    """The check of one plan."""

    def __init__(self, local_node: LocalNode, plan: Plan) -> None:
        self._local_node = local_node
        self._bus = local_node.bus
        self._plan = plan
        self._labels = {node.name: node.labels for node in local_node.nodes.values()}

    async def run(self) -> list[Problem]:
        """Return the errors, and add the warnings to the plan."""
        apps = self._select_apps(await read_planned(self._bus, self._plan, PREFIX, GUARD_KEY))
        present_apps = self._select_apps((await read_stored(self._bus, PREFIX)).values)
        changed = [name for name in apps if PREFIX + name in self._plan.put]
        if changed:
            try:
                await require_feature(self._bus, PACKAGES, f"an {APP_CLASS}")
            except Refused as error:
                return [problem_at((changed[0], "class"), error.message, error.hint)]
        if not (apps or present_apps):
            return []
        hosts = await survey_hosts(self._local_node)
        problems = []
        for name in changed:
            for part in split_by_node(apps[name], list(self._labels)).values():
                obstacles = await self._find_obstacles(name, part, hosts)
                problems += [problem_at((name, "values"), *obstacle) for obstacle in obstacles]
        await self._check_grants(apps, present_apps, hosts)
        return problems

    def _select_apps(self, entries: Mapping[str, Any]) -> dict[str, Declaration]:
        declarations = as_declarations({name: entry for name, entry in entries.items() if entry["class"] == APP_CLASS})
        # A plugin's class of the same name is no package.
        return {name: each for name, each in bind_selectors(declarations, self._labels).items() if each.is_package}

    async def _find_obstacles(self, name: str, app: Declaration, hosts: Mapping[str, Host]) -> list[Obstacle]:
        """Return why nodes refuse an app that has no `per_node`. Equal reasons are merged."""
        reference, user = app.values.get(PACKAGE_ATTRIBUTE), app.values.get("User")
        if not (isinstance(reference, str) and is_content_reference(reference)):
            return [Obstacle(f"an {APP_CLASS} needs a Package", "write {source: PATH} or {requirement: TEXT}")]
        if isinstance(user, Mapping):
            return [Obstacle("User cannot be a reference, because the plan must know an app's rights", "name the user")]
        resources = call_resources(self._bus, timeout=TRANSFER_TIMEOUT_SECONDS)
        try:
            manifest = decode_manifest(await resources.content(reference=reference))
        except (Failed, KeyNotFound) as error:
            return [Obstacle(error.message, error.hint)]
        nodes = sorted(filter(app.concerns, self._labels))
        if silent := [node for node in nodes if node not in hosts]:
            self._plan.warnings.append(f"resources/{name} was not checked against {format_some(silent)}: no response")
        nodes_by_obstacle: dict[Obstacle, list[str]] = {}
        for node in filter(hosts.__contains__, nodes):
            for obstacle in list_app_obstacles(user or None, manifest, hosts[node]):
                nodes_by_obstacle.setdefault(obstacle, []).append(node)
        return [
            Obstacle(f"on {format_some(names)}, {obstacle.message}", obstacle.hint)
            for obstacle, names in nodes_by_obstacle.items()
        ]

    async def _check_grants(
        self, apps: Mapping[str, Declaration], present_apps: Mapping[str, Declaration], hosts: Mapping[str, Host]
    ) -> None:
        """Warn of the apps that will have no grants, and of the present ones that lose theirs while they may run."""
        planned = await read_planned(self._bus, self._plan, APPLICATIONS_PREFIX, GUARDS + APPLICATIONS_SECTION)
        present = (await read_stored(self._bus, APPLICATIONS_PREFIX)).values
        lacking_before = await asyncio.to_thread(_find_users_without_entry, present_apps, present, hosts)
        lacking_after = await asyncio.to_thread(_find_users_without_entry, present_apps, planned, hosts)
        for name, user in sorted(lacking_after - lacking_before):
            self._plan.warnings.append(
                f"{user} loses its grant at once, while resources/{name} may still run as that user, "
                "so its calls may fail and its running jobs may run twice; "
                "keep the grant, and remove it in a later apply, once the app has stopped"
            )
        for name, user in sorted(await asyncio.to_thread(_find_users_without_entry, apps, planned, hosts)):
            self._plan.warnings.append(
                f"resources/{name} runs as {user}, who has no grant in `applications`; "
                "without one or a role, the app can offer no service and use no queue"
            )


def _find_users_without_entry(
    apps: Mapping[str, Declaration], applications: Mapping[str, Any], hosts: Mapping[str, Host]
) -> set[tuple[str, str]]:
    """Return each such user after its app's name. An entry may name a group, which this host resolves. This blocks."""
    listed = {name for entry in applications.values() for name in entry["users"]}
    listed_uids = {uid for name in listed for uid in uids_of(name) or ()}
    users = set()
    for name, app in apps.items():
        for node in filter(app.concerns, hosts):
            user, traits = app.for_node(node).values.get("User"), hosts[node].traits
            if isinstance(user, str) and user not in ("root", traits.user):  # These are admins.
                users.add((name, user))
    return {(name, user) for name, user in users if user not in listed and listed_uids.isdisjoint(uids_of(user) or ())}


def list_app_obstacles(user: str | None, manifest: Manifest, host: Host) -> Iterator[Obstacle]:
    """Yield why one node cannot run a package as a user."""
    try:
        check_node(user, host.traits)
    except Failed as error:
        yield Obstacle(error.message, error.hint)
    yield from map(Obstacle, find_misfits(manifest, host.platform))
