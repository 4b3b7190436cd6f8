"""Options common to the controllers that run external commands."""

from typing import Annotated

from covey.config.fields.quantities import Size, between
from covey.config.node import Settings, as_written
from pydantic import Field


class CommandOptions(Settings):
    """Base class for the options of a controller that calls `subprocesses.run_command`."""

    max_output: Annotated[Size, between("1KiB", "1GiB")] = Field(
        default=as_written("16MiB"),
        description="Most that one command may print on each of stdout and stderr, 1KiB to 1GiB. A command that prints "
        "more is killed. Default 16MiB.",
    )
