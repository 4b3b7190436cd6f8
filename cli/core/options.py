"""Global options: output format, state directory, timeout and cluster.

They are accepted at every command level, and the innermost value wins. Commands read them with `settings()`.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from covey.config.state_location import SYSTEM_STATE_DIR, USER_STATE_DIR
from covey.errors import UsageError

if TYPE_CHECKING:
    Converter = click.ParamType[Any]
else:
    Converter = click.ParamType  # Older versions of click cannot be subscripted.

OUTPUT_FORMATS = ("table", "json", "yaml")


@dataclass
class Settings:
    """The global option values; None means not given."""

    output: str | None = None
    state: str | None = None
    timeout: float | None = None
    cluster: str | None = None
    streaming: bool = False
    """Set once the command has a `Stream`. It then ends when standard output is closed."""

    @property
    def state_directory(self) -> Path:
        """The local node's state directory."""
        from covey.bus.rpc.local_endpoint import resolve_state

        return resolve_state(self.state)

    def refuse_other_state(self, node_file: str | Path, state_dir: Path) -> None:
        """Raise UsageError if `--state` is not `state_dir`, which a command has taken from a node file."""
        if self.state is not None and self.state_directory.resolve() != state_dir.resolve():
            raise UsageError(
                f"--state {self.state} differs from the state directory of {node_file}: {state_dir}",
                "omit --state, or set `node.state_dir` in that file",
            )

    def timeout_or(self, default: float = 10.0) -> float:
        """Return the timeout in seconds, or `default` if none was given."""
        return default if self.timeout is None else self.timeout


class Duration(Converter):
    """Parses a duration such as `500ms`, `10s`, `5min` or `1h30m` into seconds."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        from covey.config.fields.quantity_text import MAX_QUANTITY_LENGTH, NUMBER, parse_seconds

        if isinstance(value, float):
            return value
        text = str(value).strip()
        if len(text) <= MAX_QUANTITY_LENGTH and re.fullmatch(NUMBER, text):
            self.fail(f"{value!r} has no unit: use {value}s or {value}ms", param, ctx)
        seconds = parse_seconds(text)
        if seconds is None:
            excerpt = text if len(text) <= MAX_QUANTITY_LENGTH else f"{text[:MAX_QUANTITY_LENGTH]}…"
            self.fail(f"{excerpt!r} is not a duration: use a number followed by one of us, ms, s, m, h, d", param, ctx)
        return seconds


DURATION = Duration()


def _store_setting(context: click.Context, parameter: click.Parameter, value: Any) -> None:
    if value is not None and parameter.name is not None:
        setattr(context.ensure_object(Settings), parameter.name, value)


@cache
def global_options() -> tuple[click.Parameter, ...]:
    """Return the global options. All commands share them, because click is slow to create an option."""
    return (
        GlobalOption(
            ["-o", "--output", "output"],
            type=click.Choice(OUTPUT_FORMATS),
            help="Output format (default: table; NDJSON for piped streams).",
        ),
        GlobalOption(
            ["--state"],
            metavar="DIR",
            help=f"State directory of the local node (default: $COVEY_STATE, {SYSTEM_STATE_DIR} or {USER_STATE_DIR}).",
            shell_complete=click.Path(file_okay=False).shell_complete,
        ),
        GlobalOption(["--timeout"], type=DURATION, metavar="TIME", help="How long to wait for a result, e.g. 10s."),
        GlobalOption(["--cluster"], metavar="ID", help="Fail unless the node is in this cluster (name or id)."),
    )


class GlobalOption(click.Option):
    """An option that is stored in `Settings` instead of being passed to the command function."""

    def __init__(self, declarations: Sequence[str], **attributes: Any) -> None:
        super().__init__(declarations, expose_value=False, callback=_store_setting, is_eager=True, **attributes)


def settings() -> Settings:
    """Return the running command's global options."""
    return click.get_current_context().ensure_object(Settings)


def wants_json(arguments: Sequence[str]) -> bool:
    """Detect `-o json` in unparsed arguments, so that parse errors can be printed as JSON."""
    output_format = ""
    words = iter(arguments)
    for word in words:
        if word == "--":
            break
        if word in ("-o", "--output"):
            output_format = next(words, "")
        elif word.startswith("--output="):
            output_format = word.removeprefix("--output=")
        elif word.startswith("-o"):
            output_format = word.removeprefix("-o").removeprefix("=")
    return output_format == "json"
