"""Keeps this node's controllers on the cluster's settings, and tries new settings for the node that applies them."""

import asyncio
import hashlib
import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Protocol

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.services.service import verb
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.rpc.typed.interface import Interface
from covey.components.client.dependents import find_dependents
from covey.components.daemon.reload import ReloadHandlers
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.node.cluster_controllers import (
    CONTROLLERS_PREFIX,
    ControllerEntries,
    opts_out,
    overrides,
    own_entries,
)
from covey.components.dcm.node.cluster_queries import read_value
from covey.components.dcm.plugins.inspector import call_in_new_process, call_on_thread
from covey.components.dcm.plugins.status import CONTROLLERS, PluginList
from covey.components.interfaces.cluster_file import SettingsStatus
from covey.components.interfaces.failover import Dependent
from covey.components.management.declared.model.declaration import PREFIX, Declaration
from covey.components.management.declared.model.packages import list_controllers
from covey.components.sections.plan import ClusterFile
from covey.components.sections.service import read_stored
from covey.config.overrides import merge_settings
from covey.controllers.api.base import Node
from covey.controllers.runtime.trial import OptionProblem, Trial, TrialRequest, try_controller
from covey.errors import CoveyError

from .trial_reads import try_reads

log = logging.getLogger(__name__)

SWITCH_WAIT_SECONDS = 20.0
"""How long `cluster apply` waits for a node to switch to new settings."""

RETRY_SECONDS = (1.0, 30.0)
"""The first and the longest delay before a failed switch is tried again. Controllers accept actions meanwhile."""


class NodeTrial(msgspec.Struct, frozen=True):
    """A trial on one node. `running`: the controller runs there now. `disabled`: the node keeps it from running.

    `current_classes` are those that the controller has there now. `unreadable` says, by class, why a resource of a
    failover service could no longer be read there. A node that has `opted_out` is `disabled` on purpose.
    `unmet` says, by service, which requirement the node would no longer meet.
    """

    trial: Trial = Trial()
    running: bool = False
    disabled: bool = False
    current_classes: tuple[str, ...] = ()
    unreadable: dict[str, str] = {}
    opted_out: bool = False
    unmet: dict[str, str] = {}


class _TrialMethods(Protocol):
    async def controllers_try(self, *, entries: ControllerEntries) -> dict[str, NodeTrial]: ...
    async def controllers_dependents(self, *, entries: ControllerEntries) -> list[Dependent]: ...


call_trials = Interface("dcm", _TrialMethods)


def digest_of(entries: Mapping[str, Any]) -> str:
    """Identify a version of the `controllers` section."""
    return hashlib.blake2b(msgspec.json.encode(entries, order="sorted"), digest_size=16).hexdigest()


class ControllerSettingsHandlers:
    """Applies, tries and reports the cluster's controller settings on this node."""

    def __init__(self, rpc: RpcContext, plugins: PluginList, reload: ReloadHandlers) -> None:
        self._local_node = rpc.local_node
        self._settings = rpc.local_node.settings
        self._daemon = rpc.daemon
        self._plugins = plugins
        self._reload = reload
        self._switch_error = ""
        self._switching = False
        self._last_switched: list[str] = []
        self._restart_warnings: list[str] = []

    async def follow_cluster(self) -> None:
        """Switch to the cluster's settings whenever they change, until cancelled."""
        local_node, retry = self._local_node, RetryDelay(*RETRY_SECONDS)
        while True:
            while self._daemon.machine.state != "online" or self._is_current():
                await self._daemon.wait_for_change()
            self._switching = True
            try:
                self._restart_warnings = await self._find_dependent_services()
                changed = await self._reload.switch_to_cluster_settings()
            except (CoveyError, OSError) as error:
                self._switch_error = getattr(error, "message", str(error))
                log.warning("cannot apply the cluster's controller settings, will retry: %s", self._switch_error)
            else:
                self._switch_error = ""
                self._last_switched = sorted({setting.split(".")[1] for setting in changed if "." in setting})
                retry.reset()
                log.info("applied the cluster's controller settings; changed: %s", ", ".join(changed) or "nothing")
                await local_node.audit("dcm", "controller_settings", "done", changed=changed)
            finally:
                self._switching = False
                self._daemon.wake()
            if self._switch_error:
                await retry.wait()

    @verb(Role.OPERATOR, read_only=True, routine="checks")
    async def settings_status(self) -> SettingsStatus:
        """Return the cluster's section `controllers` as this node runs it, and how the node departs from it."""
        entries = self._settings.cluster_controllers
        return SettingsStatus(
            controllers=entries,
            pending="" if self._is_current() else self._switch_error or "the node is switching to them",
            overrides=[".".join(keys) for keys in overrides(self._settings.config, entries)],
            not_installed=sorted(await self._find_not_installed()),
        )

    @verb(Role.COMPONENT)
    async def controllers_try(self, *, entries: ControllerEntries) -> dict[str, NodeTrial]:
        """Try these settings of the cluster, with this node's overrides. Nothing is changed."""
        trials = await asyncio.gather(*(self.try_entry(name, entry) for name, entry in entries.items()))
        return dict(zip(entries, trials, strict=True))

    @verb(Role.COMPONENT)
    async def controllers_dependents(self, *, entries: ControllerEntries) -> list[Dependent]:
        """Return the failover services that run here with settings that this section `controllers` would change."""
        changed = await self._reload.changed_controller_settings(self._settings.config, entries)
        return await find_dependents(self._local_node.bus, self._local_node.require_replica().node.name, changed, [])

    @verb(Role.COMPONENT)
    async def controllers_wait(self, *, digest: str, names: list[str]) -> list[str]:
        """Wait until this node runs a version of the settings. Return warnings about the named controllers."""
        with suppress(TimeoutError):
            async with asyncio.timeout(SWITCH_WAIT_SECONDS):
                while self._switching or digest_of(self._settings.cluster_controllers) != digest:
                    if self._switch_error and not self._is_current():
                        return [f"the controller settings will be applied later: {self._switch_error}"]
                    await self._daemon.wait_for_change()
                not_installed = await self._find_not_installed()
                missing = [f"the controller {name} is not installed" for name in names if name in not_installed]
                return [*missing, *await self._reload.controller_warnings(names), *self._restart_warnings]
        return ["the controllers do not run with the new settings yet; see `covey cluster drift`"]

    @verb(Role.COMPONENT)
    async def controllers_catch_up(self) -> None:
        """Wait a limited time for the settings that the registry has now, and the controllers that they restart."""
        entries = (await read_stored(self._local_node.bus, CONTROLLERS_PREFIX)).values
        await self.controllers_wait(digest=digest_of(entries), names=[])
        await self._reload.controller_warnings(self._last_switched)

    @verb(Role.COMPONENT, routine="checks")
    async def controller_is_current(self, *, name: str) -> bool:
        """Return whether this node has finished switching a controller to the settings that the registry has now."""
        entry, _ = await read_value(self._local_node.bus, CONTROLLERS_PREFIX + name)
        return not self._switching and entry == self._settings.cluster_controllers.get(name)

    async def pending_reason(self) -> str:
        """Return why this node does not run the settings that the registry has now, or ""."""
        stored = (await read_stored(self._local_node.bus, CONTROLLERS_PREFIX)).values
        if not self._switching and stored == self._settings.cluster_controllers:
            return ""
        return self._switch_error or "the node is switching to them"

    async def try_entry(self, name: str, entry: dict[str, Any], file: ClusterFile | None = None) -> NodeTrial:
        """Try a controller's entry of the cluster's section. With `file`, validate it there with the options model."""
        local_node, daemon = self._local_node, self._daemon
        own_entry = own_entries(self._settings.config).get(name, {})
        settings = merge_settings(entry, own_entry)
        runs = settings.get("enabled", True) and name not in self._settings.blocked
        # This is set only if the cluster wants the controller and this node prevents it from running.
        disabled = bool(entry) and entry.get("enabled", True) and not runs
        row = self._plugins.find_row(name, daemon.crashed, daemon.machine.running)
        current_classes = tuple(row.classes or ()) if row else ()
        not_run = NodeTrial(disabled=disabled, current_classes=current_classes, opted_out=opts_out(own_entry, entry))
        # Options in a file are validated even if the controller will not run here, since they get stored.
        if not (runs or (file and entry.get("options"))):
            return not_run
        replica = local_node.require_replica()
        node = Node(replica.node.number, replica.node.name, replica.cluster.name, str(local_node.layout.state_dir))
        source = (file.text, file.name) if file and entry else ("", "")
        request = TrialRequest(name, settings.get("options", {}), self._settings.sections["folder"], node, *source)
        # Third-party code is kept out of the DCM's process, unless the node runs everything in one.
        in_process = self._plugins.is_built_in(name) or self._settings.config.isolation == "inline"
        try:
            if in_process:
                trial = await call_on_thread(try_controller, request)
            else:
                directory = self._plugins.shipped_directory(CONTROLLERS, name)
                trial = await call_in_new_process(try_controller, request, directory)
        except (CoveyError, OSError) as error:
            trial = Trial(problems=[OptionProblem((), str(error))])
        if not runs and not trial.validated:
            return NodeTrial(trial)  # Unvalidated options could hold a secret, so the trial must refuse them.
        if not runs:
            return not_run
        if not (entry or settings.get("options")):  # The entry may be removed even if the controller needs options.
            trial = Trial(classes=trial.classes, keys=trial.keys)
        result = NodeTrial(trial, running=row is not None and row.state == "running", current_classes=current_classes)
        if name == "exec":  # Failover reads with instances of its own, also while this one restarts or has failed.
            classes = {each["name"]: each for each in trial.classes}
            unreadable, unmet = await try_reads(local_node.bus, self._settings, request, classes)
            return msgspec.structs.replace(result, unreadable=unreadable, unmet=unmet)
        return result

    async def _find_not_installed(self) -> set[str]:
        """Return the controllers that have settings in the cluster, and that an admin has yet to install here.

        A declared plugin is none of them: its rollout brings it, or its declaration is only for other nodes.
        """
        missing = self._settings.cluster_controllers.keys() - set(self._plugins.controller_names())
        if not missing:
            return missing
        stored = await read_stored(self._local_node.bus, PREFIX)
        declarations = msgspec.convert(stored.values, dict[str, Declaration])
        return missing.difference(*map(list_controllers, declarations.values()))

    async def _find_dependent_services(self) -> list[str]:
        """Return a warning for each failover service that runs here with settings that are about to change."""
        try:
            services = await self.controllers_dependents(entries=self._settings.newest_controllers)
        except CoveyError as error:
            return [f"it is unknown whether a failover service needs a restart: {error.message}"]
        return [
            f"the failover service {service.name} needs a restart, since it keeps the settings that it was started "
            f"with; {service.hint}"
            for service in services
        ]

    def _is_current(self) -> bool:
        return self._settings.cluster_controllers == self._settings.newest_controllers
