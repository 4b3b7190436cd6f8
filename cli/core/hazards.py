"""The option that refuses or accepts the hazards of a command."""

import click

if_safe_option = click.option(
    "--if-safe/--allow-outage",
    default=None,
    help="Refuse (exit code 5) or accept a lost quorum, a service with nowhere to run, or commits that wait. Default: "
    "refuse, unless the outage is the command's purpose.",
)
