"""`covey response`: manage the actions that conditions trigger."""

from typing import TYPE_CHECKING

import click
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.node_names import NODE
from covey.cli.core.output import Block, Table
from covey.cli.core.session import Session, run_query
from covey.cli.core.waiting import confirm_subject, yes_option
from covey.components.operations.node_numbers import node_number

from .condition import define_file, definition_fields
from .named_nodes import add_names

if TYPE_CHECKING:
    from covey.components.interfaces.conditions import ResponseDefinition, ResponseDetails, ResponseTrial

TEST_TIMEOUT_SECONDS = 45.0
"""The default timeout of `covey response test`, which exceeds the default `deadline` of a response."""

command = CommandGroup(
    "response",
    help="Manage the actions that conditions trigger.\n\n"
    "A response runs a command, calls a webhook, publishes an event or writes a log entry when a condition fires or "
    "re-arms. It runs on the node that evaluates the condition, and is retried if it fails.",
)


@command.subcommand("define", examples=["covey response define conditions.yaml"])
@click.argument("file")
def define(file: str) -> int:
    """Define the responses and conditions in a YAML file.

    Equivalent to `covey condition define`. Use - to read standard input.
    """
    return define_file(file)


@command.subcommand("undefine", examples=["covey response undefine mail-admin --yes"])
@click.argument("name")
@yes_option
def undefine(name: str, yes: bool) -> int:
    """Remove a response that no condition uses."""

    async def read_definition(session: Session) -> object:
        return [response for response in await session.resources().response_ls() if response.name == name]

    confirm_subject(f"Remove response {name}?", yes, read_definition)
    return run_query(
        lambda session: session.resources().response_undefine(name=name),
        lambda _: [f"response {name}: removed"],
    )


@command.subcommand("ls", examples=["covey response ls"])
def ls() -> int:
    """List responses with their actions and schedules."""

    def render(data: list[ResponseDefinition]) -> list[Block]:
        rows = [
            (
                response.name,
                kind,
                action,
                response.on or "fired",
                f"{response.days or ''} {response.hours or ''}".strip(),
            )
            for response in data
            for kind, action in _list_actions(response).items()
            if action
        ]
        return [Table(("name", "type", "action", "on", "schedule"), rows, "no responses are defined")]

    return run_query(lambda session: session.resources().response_ls(), render)


def _list_actions(response: ResponseDefinition) -> dict[str, object]:
    url = response.webhook and _format_url(response.webhook["url"])
    return {"command": response.command, "webhook": url, "event": response.event, "log": response.log}


def _format_url(url: str | dict[str, str]) -> str:
    return url if isinstance(url, str) else f"the URL in {url['file']}"


@command.subcommand("show", examples=["covey response show mail-admin"])
@click.argument("name")
def show(name: str) -> int:
    """Show a response, the conditions that use it and its recent results."""

    async def request(session: Session) -> ResponseDetails:
        details = await session.resources().response_show(name=name)
        await add_names(session, details.last)
        return details

    def render(data: ResponseDetails) -> list[Block]:
        columns = ("at", "condition", "what", "node", "key", "outcome")
        rows = [(each.at, each.condition, each.what, each.node_name, each.key, each.outcome) for each in data.last]
        return [definition_fields(data, "last"), "", Table(columns, rows, "the response has never run", cut=True)]

    return run_query(request, render)


@command.subcommand("test", examples=["covey response test mail-admin", "covey response test chat --node n2"])
@click.argument("name")
@click.option("--node", type=NODE, metavar="NODE", help="Run it on this node. Default: the local node.")
def test(name: str, node: str | None) -> int:
    """Run a response once with a dummy condition, ignoring its schedule.

    A failure is not retried, and gives the exit code 1.
    """

    async def request(session: Session) -> ResponseTrial:
        number = await node_number(session, node) if node else None
        return await session.resources(node=number).response_test(name=name)

    return run_query(
        request,
        lambda data: [f"response {data.name}: {data.ended}"],
        timeout=TEST_TIMEOUT_SECONDS,
        code=lambda data: int(bool(data.failed)),
    )
