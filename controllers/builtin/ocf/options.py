"""The options of the `ocf` controller."""

import re
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal

from covey.config.fields.field_types import ResolvedPath
from covey.config.fields.quantities import Duration, between
from covey.config.fields.setting_marks import PUBLIC
from covey.config.loading.error_messages import validation_error
from covey.config.loading.findings import quoted
from covey.config.loading.verbatim import Verbatim
from covey.config.node import Settings, as_written
from covey.config.secrets.secret_text import has_credential
from covey.controllers.commands.command_options import CommandOptions
from covey.controllers.schema.field_reader import as_list, as_mapping
from pydantic import AfterValidator, Field

OcfAction = Literal["start", "stop", "monitor", "validate-all", "promote", "demote", "reload", "reload-agent"]

_AGENT_NAME = re.compile(r"ocf:([A-Za-z0-9][A-Za-z0-9_.-]*):([A-Za-z0-9][A-Za-z0-9_.-]*)")


def _validate_agent_name(name: str) -> str:
    if not _AGENT_NAME.fullmatch(name):
        raise validation_error(
            "bad_value", f"invalid agent {quoted(name)}", "write ocf:PROVIDER:TYPE, such as ocf:heartbeat:Dummy"
        )
    return name


class ParameterFile(Settings):
    """A sensitive parameter, which each node reads from a file of its own."""

    file: ResolvedPath = Field(description="Path relative to the node file. Must have mode 0600.", examples=["db.pw"])


class AgentOptions(Settings):
    """One resource: its agent and the agent's parameters."""

    agent: Annotated[str, AfterValidator(_validate_agent_name), PUBLIC] = Field(
        description="ocf:PROVIDER:TYPE, the program TYPE in resource.d/PROVIDER.", examples=["ocf:heartbeat:Dummy"]
    )
    parameters: dict[str, Verbatim | ParameterFile] = Field(
        default={},
        description="Agent parameters by name, as listed by `TYPE meta-data`. Values are passed exactly as written. "
        "{file: PATH} reads a sensitive value from a file before each action. Default: agent defaults.",
    )
    timeouts: dict[OcfAction, Annotated[Duration, between("100ms", "1d")]] = Field(
        default={},
        description="Timeouts by action: start, stop, monitor, validate-all, promote, demote, reload or reload-agent. "
        "100ms to 1d. Default: what the agent advises.",
        examples=[{"start": "2m"}],
    )
    check_level: Annotated[int, PUBLIC] = Field(
        default=0,
        ge=0,
        le=100,
        description="OCF_CHECK_LEVEL for monitors other than probes, 0 to 100. Most agents that have deeper checks "
        "know 10 and 20. Default 0.",
        examples=[20],
    )
    sensitive: Annotated[tuple[str, ...], PUBLIC] = Field(
        default=(),
        description="Parameters to hide, besides those that are named like secrets. They are hidden in all of the "
        "agent's resources on this node. Default: none.",
    )


class OcfOptions(CommandOptions):
    """Options of the `ocf` controller."""

    root: ResolvedPath = Field(
        default=as_written("/usr/lib/ocf"), description="OCF_ROOT, the parent of resource.d. Default /usr/lib/ocf."
    )
    agents: dict[Annotated[str, Field(min_length=1, max_length=64)], AgentOptions] = Field(
        default={}, description="Agent and parameters, by resource name. Default: none."
    )

    @classmethod
    def literal_secrets(cls, options: Mapping[str, Any]) -> Iterator[tuple[str, ...]]:
        """Yield the paths of the sensitive parameters that are not read from a file."""
        from .metadata import is_sensitive

        for resource, entry in as_mapping(options.get("agents")).items():
            marked = as_list(as_mapping(entry).get("sensitive"))
            for name, value in as_mapping(as_mapping(entry).get("parameters")).items():
                is_secret = is_sensitive(name, marked) or has_credential(str(value))
                if is_secret and value != "" and not isinstance(value, dict):
                    yield "agents", resource, "parameters", name
