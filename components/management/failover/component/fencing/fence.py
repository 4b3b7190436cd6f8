"""Runs fence commands, and the standard `fence_*` agents of devices."""

import asyncio
import os
import re
import shutil
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import PurePath
from xml.etree import ElementTree

import covey
from covey.components.management.failover.model.fencing import FenceCommand
from covey.components.management.failover.model.messages import Device
from pydantic import TypeAdapter, ValidationError

AGENT_DIRECTORIES = "/usr/sbin:/sbin"
"""Where agents are looked for after `PATH`."""

METADATA_TIMEOUT_SECONDS = 8.0
MAX_OUTPUT_BYTES = 1024 * 1024
MAX_MESSAGE_LENGTH = 400

STATUS_OFF = 2
"""The exit code with which the action `status` reports that a host is off."""

AGENTS_WITHOUT_POWER = ("fence_aws_vpc", "fence_aws_vpc_net", "fence_crosslink", "fence_evacuate")
"""Agents that list the actions of a power switch, but report a host as off that is only isolated or unreachable."""

ISOLATING_PARAMETERS = ("network_fencing", "network-fencing")
"""With one of these, `fence_azure_arm` only isolates the host, even if the value is `false`."""

_PYTHON_WARNING = re.compile(r"^\S+:\d+: \w*Warning: .*\n(  .*\n)?", re.MULTILINE)


@dataclass(frozen=True)
class Metadata:
    """What an agent says about itself. Each entry of `required` has the alternative names of one parameter."""

    name: str
    parameters: frozenset[str]
    required: tuple[tuple[str, ...], ...]
    actions: frozenset[str]
    needs_unfencing: bool

    def cuts_power(self, device: Device) -> bool:
        """Return whether a host has stopped running once this agent reports it as off."""
        if self.name in AGENTS_WITHOUT_POWER or PurePath(device.agent).name in AGENTS_WITHOUT_POWER:
            return False
        if device.parameters.keys() & ISOLATING_PARAMETERS:
            return False
        # An agent for a storage or network switch cannot reboot, and one that only tests something has no status.
        return {"reboot", "status"} <= self.actions

    @property
    def plug_parameter(self) -> str:
        """The name of the parameter that selects a host, or ""."""
        return next((name for name in ("plug", "port") if name in self.parameters), "")


def parse_metadata(text: str) -> Metadata:
    """Parse the output of the action `metadata`. Raises ValueError."""
    if "<!ENTITY" in text:
        raise ValueError("it declares an entity")
    try:
        root = ElementTree.fromstring(text.lstrip())
    except ElementTree.ParseError as error:
        raise ValueError(str(error)) from None
    parameters = {each.get("name", ""): each for each in root.iterfind("parameters/parameter")}
    replaced = {each.get("obsoletes") for each in parameters.values()}
    required = []
    for name, parameter in parameters.items():
        has_default = parameter.find("content[@default]") is not None
        if parameter.get("required") == "1" and not has_default and name not in replaced:
            required.append((name, *filter(None, [parameter.get("obsoletes")])))
    actions = frozenset(each.get("name", "") for each in root.iterfind("actions/action"))
    needs_unfencing = root.find("actions/action[@name='on'][@automatic='1']") is not None
    return Metadata(root.get("name", ""), frozenset(parameters), tuple(required), actions, needs_unfencing)


async def read_metadata(agent: str) -> Metadata:
    """Ask an agent for its metadata. Raises Failed."""
    result = await _run([_locate(agent), "-o", "metadata"], METADATA_TIMEOUT_SECONDS)
    if result.code:
        raise _failure(agent, result)
    try:
        return parse_metadata(result.output)
    except ValueError as error:
        raise covey.Failed(f"the metadata of {agent} is invalid: {error}") from None


def read_secret(path: str) -> str:
    """Return the secret in a private file. Raises Failed. Blocks."""
    try:
        secret: str = TypeAdapter(covey.Secret).validate_python({"file": path}).get_secret_value()
    except ValidationError as error:
        raise covey.Failed(error.errors()[0]["msg"]) from None
    if len(secret.splitlines()) > 1:
        raise covey.Failed(f"'{path}' has several lines, which an agent would read as further parameters")
    return secret


def node_parameters(device: Device, metadata: Metadata, node: str) -> dict[str, str]:
    """Return the parameters that tell an agent which host is meant."""
    parameters = {"nodename": node} if "nodename" in metadata.parameters else {}
    plug = metadata.plug_parameter
    is_required = any(plug in names for names in metadata.required)
    needs_plug = is_required or len(device.nodes) > 1
    is_set = not {"plug", "port"}.isdisjoint(device.parameters)
    if isinstance(device.nodes, dict):
        parameters[plug] = device.nodes[node]
    elif plug and needs_plug and not is_set:
        parameters[plug] = node
    return parameters


async def run_agent(device: Device, metadata: Metadata, node: str, action: str) -> bool:
    """Perform an action for a node, and return whether the device says that it is off. Raises Failed.

    Cancelling this kills the agent.
    """
    parameters = node_parameters(device, metadata, node)
    secrets = []
    for name, value in device.parameters.items():
        if isinstance(value, str):
            parameters[name] = value
        else:
            parameters[name] = await asyncio.to_thread(read_secret, value["file"])
        # An apply refuses a literal secret, but a device that is already stored may have one.
        if not isinstance(value, str) or covey.is_literal_secret(name, value):
            secrets.append(parameters[name])
    lines = "".join(f"{name}={value}\n" for name, value in (parameters | {"action": action}).items())
    result = await _run([_locate(device.agent)], device.timeout, lines)
    if action == "status" and _reports_off(result):
        return True
    if result.code:
        raise _failure(device.agent, result, secrets)
    return action == "off"


async def run_fence_command(command: FenceCommand, node: str) -> None:
    """Return once the command has exited with 0. Raises Failed. Cancelling this kills the command."""
    variables = {"COVEY_FENCE_NODE": node, "COVEY_SERVICE": command.service}
    result = await _run(command.words, command.timeout, variables=variables)
    if result.code:
        raise _failure(command.words[0], result)


def _reports_off(result: covey.CommandResult) -> bool:
    """Shells, interpreters and some agents also exit with this code after a usage error, which they explain."""
    is_credible = "status: off" in result.output.lower() or not result.errors.strip()
    return result.code == STATUS_OFF and is_credible


def _locate(agent: str) -> str:
    path = shutil.which(agent) or shutil.which(agent, path=AGENT_DIRECTORIES)
    if path is None:
        raise covey.Failed(f"the agent {agent} is missing or not executable", "install the package fence-agents")
    return path


def _failure(program: str, result: covey.CommandResult, secrets: Sequence[str] = ()) -> covey.Failed:
    """Agents state the cause first, and end with a hint about their usage. A traceback has the cause last."""
    text = _PYTHON_WARNING.sub("", result.errors).strip() or result.output
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, "<redacted>")
    message = "; ".join(line.strip() for line in text.splitlines() if line.strip())
    if len(message) > MAX_MESSAGE_LENGTH:
        message = f"{message[: MAX_MESSAGE_LENGTH // 2]} ... {message[-MAX_MESSAGE_LENGTH // 2 :]}"
    return covey.Failed(f"{program} exited with code {result.code}" + (f": {message}" if message else ""))


async def _run(
    words: Sequence[str], seconds: float, text: str = "", variables: Mapping[str, str] = {}
) -> covey.CommandResult:
    environment = {name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ}
    environment |= {"LC_ALL": "C.UTF-8", **variables}
    abort = threading.Event()
    run = partial(
        covey.run_command, words, timeout=seconds, env=environment, input=text, max_output=MAX_OUTPUT_BYTES, abort=abort
    )
    executor = ThreadPoolExecutor(1, "fence")  # Many nodes may be fenced at once, and the default executor is small.
    try:
        return await asyncio.get_running_loop().run_in_executor(executor, run)
    except RuntimeError as error:  # The kernel has refused a thread.
        raise covey.Failed(f"{words[0]} cannot be started: {error}") from None
    finally:
        abort.set()
        executor.shutdown(wait=False)
