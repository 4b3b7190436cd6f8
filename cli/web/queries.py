"""Runs read-only CLI commands for `/api/NOUN/VERB`, so that the API returns exactly what `-o json` prints."""

from collections.abc import Mapping
from typing import Any

import click
from covey.cli.core.options import GlobalOption, Settings
from covey.cli.core.output import fields_of
from covey.cli.core.session import DEFERRED_QUERIES_KEY, Query, Session
from covey.components.operations.node_numbers import node_number
from covey.errors import NotFound, UsageError
from msgspec import Struct

from .connection import Connection
from .paging import Paging

COMMANDS = {
    "address": ("ls",),
    "bus": ("services", "status", "subscriptions"),
    "cluster": ("diff", "drift", "history", "ls", "rollout/status", "status", "views"),
    "components": ("",),
    "condition": ("ls", "show", "silences"),
    "doctor": ("",),
    "failover": ("ls", "why"),
    "group": ("ls", "show"),
    "lease": ("ls", "show"),
    "liveness": ("paths", "status"),
    "log": ("audit", "show"),
    "network": ("explain", "ls", "traffic"),
    "node": ("boot-log", "ls", "show", "verdict"),
    "plugin": ("ls", "why"),
    "queue": ("ls", "show"),
    "registry": ("get", "locks", "ls", "status"),
    "resource": ("actions", "class", "classes", "ls", "show"),
    "response": ("ls", "show"),
    "subnet": ("ls",),
}
"""The commands that change nothing. What a visitor may read of them is up to the services, by role."""

LOCAL_ONLY = frozenset({"components", "node/verdict"})
"""Commands without --node that the API can send to another node."""

UNPAGED = frozenset({"queue/ls", "resource/actions"})
"""Commands that have a --limit of their own."""

UNSUPPORTED = frozenset({"follow", "watch", "count", "raw"})
"""Options that stream or print by themselves."""

MAX_TIMEOUT_SECONDS = 60.0
"""Upper limit of a command's default timeout, in seconds."""


class _RemoteSession(Session):
    """A session whose calls go to another node."""

    def __init__(self, local: Session, number: int) -> None:
        super().__init__(local.bus, local.settings, local.remaining_seconds)
        self.warnings = local.warnings
        self._number = number

    async def call(
        self, service: str, verb: str, /, *arguments: Any, node: int | str | None = None, **keywords: Any
    ) -> Any:
        return await super().call(service, verb, *arguments, node=node or self._number, **keywords)


async def run_command(
    connection: Connection, root: click.Group, path: str, query_parameters: Mapping[str, str]
) -> dict[str, Any]:
    """Return the JSON envelope of the command at `path`, such as `node/ls`."""
    parameters = dict(query_parameters)
    paging = None if path in UNPAGED else Paging.take(parameters)
    node = parameters.pop("node", None) if path in LOCAL_ONLY else None
    query = prepare(root, path, parameters)

    async def work(session: Session) -> dict[str, Any]:
        data = await query.work(_RemoteSession(session, await node_number(session, node)) if node else session)
        envelope = session.envelope(path.replace("/", "."))
        if paging is None or not isinstance(data, list):
            return envelope.wrap(data)
        rows = paging.select([fields_of(row) if isinstance(row, Struct) else row for row in data])
        return envelope.wrap(paging.apply(rows)) | {"total": len(rows)}

    return await connection.run(min(query.timeout, MAX_TIMEOUT_SECONDS), work)


def prepare(root: click.Group, path: str, parameters: Mapping[str, str]) -> Query:
    """Parse a command's parameters and return its query; raises NotFound or UsageError."""
    noun, _, verb = path.partition("/")
    context = click.Context(root, obj=Settings(output="json"))
    deferred: list[Query] = []
    context.meta[DEFERRED_QUERIES_KEY] = deferred
    command = root.get_command(context, noun) if verb in COMMANDS.get(noun, ()) else None
    for word in verb.split("/"):
        if isinstance(command, click.Group):
            command = command.get_command(context, word)
    if command is None:
        raise NotFound(f"the API has no /api/{path}", "/api lists what it has")
    try:
        with command.make_context(command.name, _to_arguments(command, parameters), parent=context) as inner:
            command.invoke(inner)
    except click.ClickException as error:
        raise UsageError(error.format_message(), f"see `covey {path.replace('/', ' ')} --help`") from None
    return deferred[0]


def _to_arguments(command: click.Command, parameters: Mapping[str, str]) -> list[str]:
    """Convert query parameters to a command line on which no value can be taken for an option."""
    known = {
        _parameter_name(parameter): parameter for parameter in command.params if not isinstance(parameter, GlobalOption)
    }
    known = {name: parameter for name, parameter in known.items() if name not in UNSUPPORTED}
    if unknown := sorted(parameters.keys() - known.keys()):
        raise UsageError(f"unknown parameter {unknown[0]!r}", f"available: {', '.join(known) or 'none'}")
    options, arguments = [], []
    for name, parameter in known.items():
        if name not in parameters:
            continue
        if not isinstance(parameter, click.Option):
            arguments.append(parameters[name])
        elif not parameter.is_flag:
            options.append(f"--{name}={parameters[name]}")
        elif click.BOOL.convert(parameters[name] or "true", parameter, None):
            options.append(f"--{name}")
    return [*options, "--", *arguments]


def _parameter_name(parameter: click.Parameter) -> str:
    """Return the name that the help shows: `node` for --node, and `class` for CLASS."""
    if isinstance(parameter, click.Option):
        return max(parameter.opts, key=len).lstrip("-")
    return (parameter.metavar or parameter.name or "").strip("[]").lower()
