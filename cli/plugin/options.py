"""Options shared by the commands that restart plugins."""

import click

RESTART_TIMEOUT_SECONDS = 75.0
"""Default timeout, in seconds. It covers waiting for actions, stopping the plugin and starting it again."""

force_option = click.option("--force", is_flag=True, help="Cancel running actions instead of waiting for them.")
