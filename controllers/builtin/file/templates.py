"""Renders templates from inputs that have settled, and only when those have changed."""

import json
import signal
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from covey.config.fields.field_types import read_secret_file
from covey.controllers.api.base import Failed, Member, Node, Retry
from covey.controllers.runtime.lifecycle import WARNING_PREFIX
from covey.controllers.schema.file_declarations import UNKNOWN_VALUE

from .location import Signature, read_signature
from .spec import Spec

QUIET_SECONDS = 2.0
"""How long the inputs must stay the same before they are used."""

MAX_DELAY_SECONDS = 10.0
"""Inputs that keep changing are used after this long."""

MAX_CPU_SECONDS = 2
MAX_MEMORY_BYTES = 256 * 1024 * 1024
MAX_RENDERED_BYTES = 1024 * 1024

BATCH_SIZE = 100
"""Templates per process, whose start takes longer than most of them."""

PLACEHOLDER = "<redacted>"

_MEMBERS = "members"
"""The name of the input that lists the cluster's nodes. The others are named by the paths of secret files."""

_STAND_IN_MEMBERS = [Member(f"node{number}", f"192.0.2.{number}", number=number) for number in (1, 2, 3)]

Rendering = bytes | Failed


class Inputs:
    """The members and secrets that templates use. A change takes effect after a quiet period."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._settled: dict[str, Any] = {}
        self._latest: dict[str, Any] = {}
        self._signatures: dict[str, Signature] = {}
        self._first_change_at: float | None = None
        self._last_change_at = 0.0

    @property
    def is_settling(self) -> bool:
        """Whether a change has yet to take effect."""
        return self._first_change_at is not None

    def get(self, name: str) -> Any:
        """Return an input, and follow it from now on. Raises Failed for a secret, and Retry for the members."""
        if name not in self._settled:
            self._settled[name] = self._latest[name] = self._read(name)
        if isinstance(self._settled[name], ValueError):
            raise Failed(str(self._settled[name]))
        return self._settled[name]

    def has_pending_change(self, names: Collection[str]) -> bool:
        """Return whether the last `poll` has found a change of one of these inputs that has yet to take effect."""
        return any(self._latest.get(name) != self._settled.get(name) for name in names)

    def retain(self, names: Collection[str]) -> None:
        """Stop following the other inputs."""
        for name in self._settled.keys() - names:
            del self._settled[name], self._latest[name]
            self._signatures.pop(name, None)

    def poll(self, now: float) -> bool:
        """Read the inputs, and return whether a change has taken effect."""
        latest = dict(self._settled)
        for name in latest:
            with suppress(Retry):  # Without quorum, the settled members stay, and a pending change is dropped.
                latest[name] = self._read(name)
        if latest != self._latest:
            self._latest, self._last_change_at = latest, now
        if latest == self._settled:
            self._first_change_at = None
            return False
        if self._first_change_at is None:
            self._first_change_at = now
        if now < min(self._last_change_at + QUIET_SECONDS, self._first_change_at + MAX_DELAY_SECONDS):
            return False
        self._settled, self._first_change_at = dict(latest), None
        return True

    def adopt_own_labels(self) -> bool:
        """Let a change of this node's labels take effect at once, and return whether there was one.

        The labels may have selected a new template, which would fail or be wrong with the earlier ones.
        """
        if _MEMBERS not in self._settled:
            return False
        try:
            members = self._node.members()
        except Retry:
            return False
        if self._own_labels(members) == self._own_labels(self._settled[_MEMBERS]):
            return False
        self._settled[_MEMBERS] = self._latest[_MEMBERS] = members
        return True

    def _own_labels(self, members: Sequence[Member]) -> Mapping[str, str]:
        return next((member.labels for member in members if member.number == self._node.number), {})

    def _read(self, name: str) -> Any:
        if name == _MEMBERS:
            return self._node.members()
        signature = read_signature(name, follow=True)
        if self._signatures.get(name) == signature:
            return self._latest[name]
        self._signatures[name] = signature
        try:
            return read_secret_file(Path(name))
        except ValueError as error:
            return error


class Templates:
    """Keeps the last rendering of each path. Not thread-safe."""

    def __init__(self, node: Node) -> None:
        self.inputs = Inputs(node)
        self._node = node
        self._sources: dict[str, str] = {}
        self._renderings: dict[str, tuple[int, Rendering]] = {}

    def render(self, specs: Sequence[Spec]) -> list[Rendering]:
        """Return the output or the error of each template. Raises Retry if an input is not available yet."""
        jobs: dict[str, tuple[Spec, str]] = {}
        for spec in specs:
            try:
                job = self._encode_job(spec, spec.variables(self.inputs.get))
            except Failed as error:
                self._renderings[spec.path] = (0, error)
                continue
            if spec.path not in self._renderings or self._renderings[spec.path][0] != hash(job):
                jobs[spec.path] = spec, job
        for (spec, job), rendering in zip(jobs.values(), _render_all([job for _, job in jobs.values()]), strict=True):
            if isinstance(rendering, Failed) and spec.secret_files():  # The error may quote a secret in any form.
                rendering = self.render_without_secrets(spec)
                if isinstance(rendering, Failed):
                    rendering = Failed(f"{rendering.message} (with a placeholder for each secret)")
                else:
                    rendering = Failed("Template: it fails with the values of its secrets, so the error is not shown")
            self._renderings[spec.path] = (hash(job), rendering)
        return [self._renderings[spec.path][1] for spec in specs]

    def render_without_secrets(self, spec: Spec) -> Rendering:
        """Render a template with a placeholder for each secret."""
        return _render_all([self._encode_job(spec, spec.variables(lambda _: PLACEHOLDER))])[0]

    def check(self, specs: Mapping[int, Spec]) -> dict[int, str]:
        """Render templates with stand-ins for nodes and secrets, and return a validator's messages. Thread-safe."""
        read, messages, jobs = cache(self._node.content), {}, {}
        for index, spec in specs.items():
            try:
                source = _decode(read(spec.values["Template"]))
            except Failed as error:
                messages[index] = error.message
                continue
            context = spec.variables(lambda _: PLACEHOLDER)
            secrets = [name for name, value in context.items() if value != spec.values["Variables"][name]]
            untyped = [name for name in secrets if spec.values["Variables"][name] == UNKNOWN_VALUE]
            made_up = _node_variables(spec, _STAND_IN_MEMBERS[0], _STAND_IN_MEMBERS)
            jobs[index] = json.dumps([source, context | made_up, spec.is_ansible, [*secrets, *made_up], untyped])
        for index, (result, warnings) in zip(jobs, _render_jobs(list(jobs.values())), strict=True):
            lines = [f"{WARNING_PREFIX}Template: {each}" for each in warnings]
            messages[index] = result.message if isinstance(result, Failed) else "\n".join(lines)
        return messages

    def retain(self, specs: Collection[Spec]) -> None:
        """Forget what these templates do not need."""
        references, paths = {spec.values["Template"] for spec in specs}, {spec.path for spec in specs}
        self._sources = {name: source for name, source in self._sources.items() if name in references}
        self._renderings = {path: rendering for path, rendering in self._renderings.items() if path in paths}
        names = {path for spec in specs for path in spec.secret_files()}
        if any(map(_may_use_nodes, self._sources.values())):
            names.add(_MEMBERS)
        self.inputs.retain(names)

    def _encode_job(self, spec: Spec, context: dict[str, Any]) -> str:
        reference = spec.values["Template"]
        if reference not in self._sources:
            self._sources[reference] = _decode(self._node.content(reference))
        source = self._sources[reference]
        if _may_use_nodes(source):
            members = self.inputs.get(_MEMBERS)
            own = next((member for member in members if member.number == self._node.number), None)
            if own is None:
                raise Retry("this node is not yet among the cluster's nodes")
            context |= _node_variables(spec, own, members if "nodes" in source else [])
        return json.dumps([source, context, spec.is_ansible, None])


def _may_use_nodes(source: str) -> bool:
    """A template can reach a variable only by its name."""
    return "node" in source or "inventory_hostname" in source


def _node_variables(spec: Spec, own: Member, members: Sequence[Member]) -> dict[str, Any]:
    """The keys are sorted, so that no template is warned about their order."""
    nodes = [_describe_node(each) | {"online": each.online} for each in members]
    variables: dict[str, Any] = {"node": _describe_node(own), "nodes": nodes}
    return variables | ({"inventory_hostname": own.name} if spec.is_ansible else {})


def _describe_node(member: Member) -> dict[str, Any]:
    return {"address": member.address, "labels": dict(sorted(member.labels.items())), "name": member.name}


def _decode(source: bytes) -> str:
    try:
        return source.decode()
    except UnicodeDecodeError:
        raise Failed("Template is not UTF-8 text", "use Content for a binary file") from None


def _render_all(jobs: Sequence[str]) -> list[Rendering]:
    return [rendering for rendering, _ in _render_jobs(jobs)]


def _render_jobs(jobs: Sequence[str]) -> Iterator[tuple[Rendering, list[str]]]:
    """Yield the result and the warnings of each job. Raises Retry if the renderer fails by itself."""
    from covey.controllers.commands.subprocesses import run_command

    limits = map(str, (MAX_CPU_SECONDS, MAX_MEMORY_BYTES, MAX_RENDERED_BYTES))
    command = [sys.executable, "-P", str(Path(__file__).with_name("renderer.py")), *limits]
    while jobs:
        batch = jobs[:BATCH_SIZE]
        max_output = 7 * MAX_RENDERED_BYTES * len(batch)  # JSON needs up to six bytes for one.
        try:
            result = run_command(command, input="\n".join(batch), timeout=60, max_output=max_output)
        except Failed as error:
            raise Retry(f"cannot render templates: {error.message}") from None
        lines = result.output.split("\n")[:-1]
        for text, message, warnings in map(json.loads, lines):
            yield text.encode() if message is None else Failed(f"Template: {message}"), warnings
        jobs = jobs[len(lines) :]
        if len(lines) < len(batch):
            is_timeout = result.code == -signal.SIGPROF
            reason = f"it takes more than {MAX_CPU_SECONDS} s" if is_timeout else f"the renderer ended: {result.reason}"
            yield Failed(f"Template: {reason}"), []
            jobs = jobs[1:]
