"""Hook specifications. Plugins mark their implementations with `covey.hookimpl`.

An implementation that raises is marked as failed. Other plugins are not affected. Wrappers of both pluggy styles
receive the list of all results.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pluggy

hookspec = pluggy.HookspecMarker("covey")
hookimpl = pluggy.HookimplMarker("covey")


@dataclass(frozen=True)
class Component:
    """A component declaration. The start order is computed from all declarations.

    `offers` maps each function the component provides to the functions it depends on. `data` lists the components whose
    data it reads. `main` is a `package.module:coroutine` that takes a `ComponentContext` and runs until cancelled. It
    is imported only in the component's own process.

    `options` is the pydantic model of `components.NAME.options` in the node file, as a class or as
    `package.module:Class`. An `opt_in` component runs only on nodes whose file lists it under `components`. A component
    is restarted unless it reports all its functions ready within `start_timeout` seconds, and killed unless it returns
    within `stop_timeout` seconds (at most 10) of being cancelled, or calls `ComponentContext.extend_stop`. Without
    `start_timeout`, the limit is 30 s and applies only to functions that another component needs.

    With a registry prefix as `on_demand`, it has no process until a key exists under that prefix, a cluster file has
    its section, `dcm.component_wake` is called, or the node file lists it.

    `features` names what this version can do and an earlier one could not, for `covey.require_feature`. Each is the
    component's name, or starts with that name and a dot. `findings` maps the codes of its findings, which start with
    `doctor.`, to the texts that `covey explain` prints. While a registry key exists under one of the prefixes `in_use`,
    the component is expected to report, so its findings are unknown rather than resolved if it does not.

    `public_settings` are the paths in its sections of the cluster file whose values a support bundle shows, such as
    `greetings.*.every,text`. Each covers everything below it. The generated reference links to `manual`. `sections`
    names its `Section` classes as `package.module:Class`, so that `covey cluster check` can validate their entries.
    """

    name: str
    summary: str
    main: str
    offers: dict[str, tuple[str, ...]] = field(default_factory=dict)
    data: tuple[str, ...] = ()
    options: type | str | None = None
    opt_in: bool = False
    start_timeout: float | None = None
    stop_timeout: float = 5.0
    on_demand: str = ""
    features: tuple[str, ...] = ()
    findings: dict[str, str] = field(default_factory=dict)
    in_use: tuple[str, ...] = ()
    public_settings: tuple[str, ...] = ()
    manual: str = ""
    sections: tuple[str, ...] = ()


@dataclass(frozen=True)
class IdentitySource:
    """A source for the original id of this operating system instance.

    `read` receives the configured value (or None) and the state directory. It returns the id as a string, or raises
    `OSError` or `covey.IdentityUnreadable`. It may block briefly.
    """

    name: str
    read: Callable[[Any, Any], str]


@hookspec
def covey_component() -> Component:  # type: ignore[empty-body]
    """Declare a component.

    Called when a node finds the plugin and by `covey plugin restart`, usually in a short-lived process. If it raises,
    blocks or reuses a name, the plugin is marked as failed and the component is not started.
    """


@hookspec
def covey_commands() -> list[object]:  # type: ignore[empty-body]
    """Return a `click.Command`, or a list of them, to add to the `covey` command.

    Called for help and completion, and when the command is not built in. Duplicate names are ignored.
    A command's return value is its exit code, and a `covey.CoveyError` is displayed like any other covey error.
    """


@hookspec
def covey_identity_sources() -> list[IdentitySource]:  # type: ignore[empty-body]
    """Return identity sources for `identity: NAME` or `identity: {NAME: VALUE}` in the node configuration.

    Called on every plugin during configuration checks and at daemon startup. Must return the same result each time and
    must not block (`read` may). If it raises or reuses a name, all its sources are unavailable and a configuration that
    uses one is rejected.
    """


@hookspec
def covey_middleware() -> dict[str, str | Callable[[], object]]:  # type: ignore[empty-body]
    """Return middleware by name, for `connect(middleware=[NAME])` and `middleware: [NAME]` in the node file.

    A value is a subclass of `covey.Middleware` or a function that returns an instance. It is called without arguments,
    once for each connection. Write it as `package.module:name` to have it imported only where it is used.

    The daemon imports the hook's module before it forks, so neither that nor the hook may block or start a thread. A
    name that two plugins supply cannot be used, unless one of them is built in and takes precedence.
    """
