"""`covey components`: show component dependencies."""

import click
from covey.cli.core.command_types import standalone_command
from covey.cli.core.session import run_query


@standalone_command("components", examples=["covey components", "covey components --dot | dot -Tsvg > components.svg"])
@click.option("--dot", is_flag=True, help="Print both graphs in Graphviz DOT format.")
def command(dot: bool) -> int:
    """Show the function and data dependencies between components.

    Both graphs come from the declarations of this node's components, including third-party ones. They determine the
    startup order. A plugin component that is disabled, or whose dependencies are missing or form a cycle, is omitted;
    see `covey plugin ls`.
    """
    return run_query(lambda session: session.dcm().components(), lambda data: [data.dot if dot else data.text])
