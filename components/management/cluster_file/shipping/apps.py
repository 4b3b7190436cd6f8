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
        entries = await read_planned(self._bus, self._plan, PREFIX, GUARD_KEY)
        declarations = as_declarations({name: entry for name, entry in entries.items() if entry["class"] == APP_CLASS})
        # A plugin's class of the same name is no package.
        apps = {name: each for name, each in bind_selectors(declarations, self._labels).items() if each.is_package}
        changed = [name for name in apps if PREFIX + name in self._plan.put]
        if changed:
            try:
                await require_feature(self._bus, PACKAGES, f"an {APP_CLASS}")
            except Refused as error:
                return [problem_at((changed[0], "class"), error.message, error.hint)]
        if not apps:
            return []
        hosts = await survey_hosts(self._local_node)
        problems = []
        for name in changed:
            for part in split_by_node(apps[name], list(self._labels)).values():
                obstacles = await self._find_obstacles(name, part, hosts)
                problems += [problem_at((name, "values"), *obstacle) for obstacle in obstacles]
        applications = await read_planned(self._bus, self._plan, APPLICATIONS_PREFIX, GUARDS + APPLICATIONS_SECTION)
        self._plan.warnings += await asyncio.to_thread(list, self._warn_of_grants(apps, applications, hosts))
        return problems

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

    def _warn_of_grants(
        self, apps: Mapping[str, Declaration], applications: Mapping[str, Any], hosts: Mapping[str, Host]
    ) -> Iterator[str]:
        """Yield a warning for each user without an entry. An entry may name a group, which this host then resolves."""
        listed = {name for entry in applications.values() for name in entry["users"]}
        listed_uids = {uid for name in listed for uid in uids_of(name) or ()}
        for name, app in apps.items():
            users = set()
            for node in filter(app.concerns, hosts):
                user, traits = app.for_node(node).values.get("User"), hosts[node].traits
                if isinstance(user, str) and user not in ("root", traits.user):  # These are admins.
                    users.add(user)
            for user in sorted(users - listed):
                if listed_uids.isdisjoint(uids_of(user) or ()):
                    yield (
                        f"resources/{name} runs as {user}, who has no entry in `applications`; "
                        "without one or a role, the app can offer no service and use no queue"
                    )


def list_app_obstacles(user: str | None, manifest: Manifest, host: Host) -> Iterator[Obstacle]:
    """Yield why one node cannot run a package as a user."""
    try:
        check_node(user, host.traits)
    except Failed as error:
        yield Obstacle(error.message, error.hint)
    yield from map(Obstacle, find_misfits(manifest, host.platform))
