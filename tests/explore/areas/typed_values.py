"""Values with annotations, and the promise that each arrives as it was sent, without undeclared fields."""

from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass

import covey
from pydantic import BaseModel, Field

from explore.sites import NODES
from explore.steps import step
from explore.world import Area

SERVICE = "stage"
CALL_SECONDS = 5


@dataclass
class Home:
    axis: str


@dataclass
class Move:
    axis: str
    distance: float = 1.0


class User(BaseModel):
    name: str


class StoredUser(User):
    password_hash: str


class Price(BaseModel):
    cents: int = Field(serialization_alias="amountCents")
    note: str = Field(default=None)


async def run(command: Move | Home) -> Home | Move:
    return command


async def user() -> User:
    return StoredUser(name="ada", password_hash="x")


async def price(value: Price) -> Price:
    return value


class TypedValues(Area):
    @step("messages", node=NODES, target=NODES)
    async def send_typed_values(self, node: str, target: str) -> None:
        """Send a union's members, a model with aliases and an array to a program on `target`, and get a subclass."""
        import numpy  # `make test` imports the areas, but does not install numpy.
        from numpy.typing import NDArray

        async def frame(pixels: NDArray[numpy.uint16]) -> NDArray[numpy.uint16]:
            return pixels

        site = self.world.site
        if not (site.is_running(node) and site.is_running(target)):
            return
        with suppress(covey.CoveyError):
            async with AsyncExitStack() as stack:
                provider = await stack.enter_async_context(covey.connect(site.nodes[target].state))
                handlers = {"run": run, "user": user, "price": price, "frame": frame}
                await stack.enter_async_context(provider.serve(SERVICE, handlers, drain=0))
                caller = await stack.enter_async_context(covey.connect(site.nodes[node].state))
                try:
                    await self._compare(caller, target)
                except (covey.BadArguments, covey.Malformed, covey.UsageError, covey.InternalError) as error:
                    self.world.report("value-refused", f"a valid value from {node} to {target}: {error}")

    async def _compare(self, bus: covey.Connection, target: str) -> None:
        import numpy
        from numpy.typing import NDArray

        pixels = numpy.arange(6, dtype=numpy.uint16).reshape(2, 3)
        for annotation, method, arguments, expected in [
            (Home | Move, "run", {"command": Home("x")}, Home("x")),
            (Home | Move, "run", {"command": Move("x", 2.0)}, Move("x", 2.0)),
            (dict, "user", {}, {"name": "ada"}),
            (Price, "price", {"value": Price(cents=5)}, Price(cents=5)),
            (NDArray[numpy.uint16], "frame", {"pixels": pixels}, pixels),
        ]:
            result = await bus.call_as(annotation, SERVICE, method, node=target, timeout=CALL_SECONDS, **arguments)
            if repr(result) != repr(expected):
                self.world.report("value-changed", f"'{method}' on {target} returned {result!r}, not {expected!r}")
