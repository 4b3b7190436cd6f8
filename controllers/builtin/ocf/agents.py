"""Run an installed OCF agent, and load its meta-data."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from ....config.suggestions import closest_match
from ...api.base import Failed, Node
from ...commands import subprocesses
from ...runtime.options import in_one_line
from ...schema.description import made_description
from .exit_codes import REASON_PREFIX, reason
from .metadata import Agent, read_metadata, unusable_agent
from .options import OcfOptions

METADATA_TIME = 8.0
"""Seconds in which all agents must print their meta-data. A controller has 10 s to describe its classes."""

AT_ONCE = 8
"""Number of agents that are asked for their meta-data concurrently."""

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
        "OCF_RESKEY_crm_feature_set": "3.0.1",  # some agents compare it, and fail if it is unset
        "OCF_RESKEY_CRM_meta_timeout": str(round(timeout * 1000)),
        "OCF_RESKEY_CRM_meta_interval": "0",
        **({"OCF_CHECK_LEVEL": _CHECK_LEVELS[action]} if action in _CHECK_LEVELS else {}),
        **variables,
    }
    words = [str(_program(options, agent)), action]
    return subprocesses.run_command(words, env=env, timeout=timeout, max_output=options.max_output, abort=abort)


def load_agents(options: OcfOptions, node: Node, known: Mapping[str, Agent] | None = None) -> dict[str, Agent]:
    """Return the meta-data of all configured agents, loading those that are not `known`. Some may be `unusable`."""
    found = dict(known or {})
    names = sorted({one.agent for one in options.agents.values()} - found.keys())
    until = time.monotonic() + METADATA_TIME
    with ThreadPoolExecutor(AT_ONCE) as pool:
        found |= zip(names, pool.map(lambda name: _load(options, node, name, until), names), strict=True)
    owners: dict[str, str] = {}
    for name, agent in found.items():
        if not agent.unusable and (owner := owners.setdefault(agent.class_name, name)) != name:
            _, provider, kind = name.split(":")
            found[name] = unusable_agent(provider, kind, f"{owner} already is the class {agent.class_name}")
    return found


def _program(options: OcfOptions, agent: str) -> Path:
    _, provider, kind = agent.split(":")
    return options.root / "resource.d" / provider / kind


def _load(options: OcfOptions, node: Node, name: str, until: float) -> Agent:
    _, provider, kind = name.split(":")
    try:
        agent = read_metadata(provider, kind, _metadata(options, node, name, until))
    except (Failed, ValueError, OSError) as error:
        return unusable_agent(provider, kind, str(error))
    description, findings = made_description("ocf", {agent.class_name: agent.described()})
    if description is None:
        return unusable_agent(provider, kind, f"its meta-data is not a valid class: {in_one_line(findings)}")
    return agent


def _metadata(options: OcfOptions, node: Node, name: str, until: float) -> str:
    program = _program(options, name)
    if not program.is_file():
        near = closest_match(name, [f"ocf:{one.parent.name}:{one.name}" for one in program.parent.parent.glob("*/*")])
        hint = f"did you mean {near}?" if near else "is its package (resource-agents) installed?"
        raise Failed(f"{program} does not exist", hint)
    timeout = max(round(until - time.monotonic(), 1), 0.1)
    done = run_agent(options, name, "meta-data", subprocesses.environment(node), timeout)
    if done.code != 0:
        raise Failed(f"meta-data: {reason(done)}")
    return done.output
