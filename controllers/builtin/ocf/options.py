"""The options of the `ocf` controller."""

from __future__ import annotations

import re
from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from ....config.fields.field_types import ResolvedPath
from ....config.fields.quantities import Duration, between
from ....config.loading.error_messages import validation_error
from ....config.loading.findings import quoted
from ....config.loading.verbatim import Verbatim
from ....config.node import Settings, as_written
from ...commands.command_options import CommandOptions

OcfAction = Literal["start", "stop", "monitor", "validate-all", "promote", "demote", "reload", "reload-agent"]

_AGENT_NAME = re.compile(r"ocf:([A-Za-z0-9][A-Za-z0-9_.-]*):([A-Za-z0-9][A-Za-z0-9_.-]*)")


def _validate_agent_name(name: str) -> str:
    if not _AGENT_NAME.fullmatch(name):
        raise validation_error(
            "bad_value", f"invalid agent {quoted(name)}", "write ocf:PROVIDER:TYPE, such as ocf:heartbeat:Dummy"
        )
    return name


class AgentOptions(Settings):
    """One resource: its agent and the agent's parameters."""

    agent: Annotated[str, AfterValidator(_validate_agent_name)] = Field(
        description="ocf:PROVIDER:TYPE, the program TYPE in resource.d/PROVIDER.", examples=["ocf:heartbeat:Dummy"]
    )
    parameters: dict[str, Verbatim] = Field(
        default={},
        description="Agent parameters by name, as listed by `TYPE meta-data`. Values are passed exactly as written. "
        "Default: agent defaults.",
    )
    timeouts: dict[OcfAction, Annotated[Duration, between("100ms", "1d")]] = Field(
        default={},
        description="Timeouts by action: start, stop, monitor, validate-all, promote, demote, reload or reload-agent. "
        "100ms to 1d. Default: what the agent advises.",
        examples=[{"start": "2m"}],
    )
    sensitive: tuple[str, ...] = Field(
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
