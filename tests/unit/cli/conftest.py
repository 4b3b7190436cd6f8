"""Fixtures that run a `covey` command in this process against a fake bus."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import click.testing
import pytest
from covey.bus.messages import NodeInfo
from covey.bus.rpc import client
from covey.cli.root import root
from covey.cli.tap.sources import capture
from covey.errors import CoveyError, NoVerb

Response = Any | Callable[..., Any]


@dataclass
class FakeBus:
    """Responds to `(service, verb)` with a value, an error to raise, or the result of a function."""

    responses: dict[tuple[str, str], Response] = field(default_factory=dict)
    node: NodeInfo = field(default_factory=lambda: NodeInfo(1, "n1", "id-1", "cluster-1", "lab", "boot-1"))
    name: str = "client-1"
    calls: list[tuple[str, str, dict[str, Any]]] = field(default_factory=list)
    options: list[dict[str, Any]] = field(default_factory=list)
    state: Any = None

    async def call(
        self,
        service: str,
        verb: str,
        mapping: Any = None,
        /,
        *,
        node: Any = None,
        timeout: float = 10.0,
        cluster: str = "",
        **arguments: Any,
    ) -> Any:
        await asyncio.sleep(0)  # Yield like a real call, so that signals and timers can run.
        arguments = {**(mapping or {}), **arguments}
        self.calls.append((service, verb, arguments))
        assert len(self.calls) < 1000, "the command is calling in an endless loop"
        self.options.append({"node": node, "timeout": timeout, "cluster": cluster})
        if (service, verb) not in self.responses:
            raise NoVerb(f"the fake bus has no response for {service}.{verb}")
        response = self.responses[service, verb]
        if callable(response):
            response = response(**arguments)
        if isinstance(response, CoveyError):
            raise response
        return response

    async def wait_for_service(self, service: str, *, node: Any = None, timeout: float = 30.0) -> None:
        return None


@pytest.fixture
def bus(monkeypatch: pytest.MonkeyPatch) -> FakeBus:
    fake = FakeBus()

    @asynccontextmanager
    async def connect(state: Any = None) -> Iterator[FakeBus]:  # type: ignore[misc]
        fake.state = state
        yield fake

    monkeypatch.setattr(client, "connect", connect)
    monkeypatch.setattr(capture, "PAUSE_SECONDS", 0.0)  # A fake tap never waits, so another node's would spin.
    return fake


@pytest.fixture
def covey(monkeypatch: pytest.MonkeyPatch) -> Callable[..., click.testing.Result]:
    """Return a function that runs `covey` and captures standard output and standard error separately."""
    monkeypatch.delenv("COVEY_STATE", raising=False)
    monkeypatch.delenv("COVEY_DEBUG", raising=False)

    def run(*words: str, **options: Any) -> click.testing.Result:
        return click.testing.CliRunner().invoke(root, list(words), **options)

    return run
