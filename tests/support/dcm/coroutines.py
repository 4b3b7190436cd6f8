"""Runs a procedure that is written as a coroutine in a simulated world, which has no event loop."""

from collections.abc import Callable, Coroutine, Generator
from typing import Any

from covey.errors import CoveyError


class Crashed(BaseException):
    """Ends a procedure at once, because its daemon has crashed."""


class Response:
    """What a procedure awaits. Only the first result counts, and one that is an exception is raised."""

    def __init__(self) -> None:
        self.results: list[Any] = []
        self.resume: Callable[[], None] = lambda: None

    def set(self, result: Any = None) -> None:
        if not self.results:
            self.results.append(result)
            self.resume()

    def __await__(self) -> Generator[Response, None, Any]:
        if not self.results:
            yield self
        if isinstance(self.results[0], BaseException):
            raise self.results[0]
        return self.results[0]


def start(procedure: Coroutine[Response, None, Any], on_end: Callable[[Any, CoveyError | None], None]) -> None:
    """Run a procedure until it awaits a response. `on_end` receives its result and its error."""
    try:
        procedure.send(None).resume = lambda: start(procedure, on_end)
    except StopIteration as stop:
        on_end(stop.value, None)
    except CoveyError as error:
        on_end(None, error)
    except Crashed:
        pass
