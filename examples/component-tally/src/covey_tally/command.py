"""The `covey tally` command."""

import asyncio
import json

import click
import covey


@click.command("tally")
@click.argument("name", required=False)
@click.option("--add", default=1, show_default=True, help="Amount to add.")
def tally(name: str | None, add: int) -> None:
    """Increment the cluster-wide counter NAME. Without NAME, list all counters.

    \b
    covey tally visits --add 2
    covey tally
    """
    totals = asyncio.run(ask(name, add))
    if click.get_current_context().meta.get("covey.output") in ("json", "yaml"):  # JSON is valid YAML.
        click.echo(json.dumps(totals))
        return
    for counter, total in totals.items():
        click.echo(f"{counter}  {total}")


async def ask(name: str | None, add: int) -> dict[str, int]:
    """Call the local service. covey displays any error and sets the exit code."""
    async with covey.connect() as bus:
        if name is None:
            return dict(await bus.call("tally", "show"))
        return {name: await bus.call("tally", "add", name=name, amount=add)}


@covey.hookimpl
def covey_commands() -> list[click.Command]:
    """Register the command."""
    return [tally]
