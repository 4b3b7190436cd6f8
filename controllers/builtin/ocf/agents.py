"""Run an installed OCF agent, and load its meta-data."""

import threading
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from covey.config.hints.suggestions import closest_match
from covey.controllers.api.base import Failed, Node
from covey.controllers.commands import subprocesses
from covey.controllers.runtime.options import format_findings_inline
from covey.controllers.schema.description import parse_generated_description

from .exit_codes import REASON_PREFIX, format_exit_reason
from .metadata import Agent, read_metadata, unusable_agent
from .options import OcfOptions

METADATA_TIMEOUT_SECONDS = 8.0
"""The time in which all agents must print their meta-data. A controller has 10 s to describe its classes."""

MAX_CONCURRENT_AGENTS = 8
"""How many agents print their meta-data at the same time."""

_CHECK_LEVELS = {"monitor": "0", "validate-all": "10"}
"""The lightest monitor, and a validation that includes the host."""


def run_agent(
    options: OcfOptions,
    agent: str,
    action: str,
    variables: Mapping[str, str],
    timeout: float,
    abort: threading.Event | None = None,
) -> subprocesses.CommandResult:
    """Run an action of `ocf:PROVIDER:TYPE`. `variables` extend and override the standard ones. Raises Failed."""
    _, provider, kind = agent.split(":")
    env = {
        "OCF_ROOT": str(options.root),
        "OCF_RA_VERSION_MAJOR": "1",
        "OCF_RA_VERSION_MINOR": "1",
        "OCF_RESOURCE_PROVIDER": provider,
        "OCF_RESOURCE_TYPE": kind,
        "OCF_RESOURCE_INSTANCE": kind,
        "OCF_EXIT_REASON_PREFIX": REASON_PREFIX,
        "OCF_RESKEY_crm_feature_set": "3.0.1",  # Some agents compare it, and fail if it is unset.
        "OCF_RESKEY_CRM_meta_timeout": str(round(timeout * 1000)),
        "OCF_RESKEY_CRM_meta_interval": "0",
        **({"OCF_CHECK_LEVEL": _CHECK_LEVELS[action]} if action in _CHECK_LEVELS else {}),
        **variables,
    }
    command = [str(_agent_path(options, agent)), action]
    return subprocesses.run_command(command, env=env, timeout=timeout, max_output=options.max_output, abort=abort)


def load_agents(options: OcfOptions, node: Node, known: Mapping[str, Agent] | None = None) -> dict[str, Agent]:
    """Return the meta-data of all configured agents, loading those that are not `known`. Some may be `unusable`."""
    agents = dict(known or {})
    names = sorted({entry.agent for entry in options.agents.values()} - agents.keys())
    deadline = time.monotonic() + METADATA_TIMEOUT_SECONDS
    with ThreadPoolExecutor(MAX_CONCURRENT_AGENTS) as pool:
        agents |= zip(names, pool.map(lambda name: _load_agent(options, node, name, deadline), names), strict=True)
    owners: dict[str, str] = {}
    for name, agent in agents.items():
        if not agent.unusable and (owner := owners.setdefault(agent.class_name, name)) != name:
            _, provider, kind = name.split(":")
            agents[name] = unusable_agent(provider, kind, f"{owner} already is the class {agent.class_name}")
    return agents


def _agent_path(options: OcfOptions, agent: str) -> Path:
    _, provider, kind = agent.split(":")
    return options.root / "resource.d" / provider / kind


def _load_agent(options: OcfOptions, node: Node, name: str, deadline: float) -> Agent:
    _, provider, kind = name.split(":")
    try:
        agent = read_metadata(provider, kind, _fetch_metadata(options, node, name, deadline))
    except (Failed, ValueError, OSError) as error:
        return unusable_agent(provider, kind, str(error))
    description, findings = parse_generated_description("ocf", {agent.class_name: agent.describe_class()})
    if description is None:
        return unusable_agent(provider, kind, f"its meta-data is not a valid class: {format_findings_inline(findings)}")
    return agent


def _fetch_metadata(options: OcfOptions, node: Node, name: str, deadline: float) -> str:
    program = _agent_path(options, name)
    if not program.is_file():
        match = closest_match(
            name, [f"ocf:{path.parent.name}:{path.name}" for path in program.parent.parent.glob("*/*")]
        )
        hint = f"did you mean {match}?" if match else "is its package (resource-agents) installed?"
        raise Failed(f"{program} does not exist", hint)
    timeout = max(round(deadline - time.monotonic(), 1), 0.1)
    result = run_agent(options, name, "meta-data", subprocesses.environment(node), timeout)
    if result.code != 0:
        raise Failed(f"meta-data: {format_exit_reason(result)}")
    return result.output
