"""The interface of protocol state machines: inputs go in, effects come out. Pure: no I/O.

The driver runs a state machine on the real bus, and the simulator runs many in virtual time; a machine cannot tell
which. Messages are frozen structs, tagged by class name and addressed to `(service, node)`. Each effect carries the
trace id (`cause`) of its input.
"""

from typing import Any, NamedTuple, Protocol

import msgspec


class Message(msgspec.Struct, frozen=True, tag=True):
    """Base class of protocol messages. Subclasses document sender, receiver, and the effect of loss or duplication."""

    @property
    def topic_label(self) -> str:
        """The last part of the message's topic, which names it in taps and decides whether it is urgent on a link."""
        return str(self.__struct_config__.tag).lower()


class Address(NamedTuple):
    """A service name and a node number (0: this node)."""

    service: str
    node: int = 0


# --- inputs ---------------------------------------------------------------------------------------------------


class Received(msgspec.Struct, frozen=True):
    """An incoming message. Messages may be lost, delayed, duplicated, or reordered between senders.

    `waited` is the local queueing time in seconds, if known.
    """

    source: Address
    message: Message
    cause: str = ""
    waited: float = 0.0


class Asked(msgspec.Struct, frozen=True):
    """A client request. Respond exactly once with `Reply(request, …)`."""

    request: int
    question: Any
    cause: str = ""


class Abandoned(msgspec.Struct, frozen=True):
    """The caller of a long poll has given up. Forget the `Asked` with this number, without a `Reply`."""

    request: int


class Persisted(msgspec.Struct, frozen=True):
    """`Persist(number, …)` and all earlier writes are durable. Their batch took `seconds`, or 0 if unknown."""

    number: int
    seconds: float = 0.0


# --- effects ------------------ -------------------------------------------------------------------------------


class Send(msgspec.Struct, frozen=True):
    """Send a message once, without a delivery guarantee."""

    to: Address
    message: Message
    cause: str = ""


class Reply(msgspec.Struct, frozen=True):
    """Respond to a request with a result or a `CoveyError`."""

    request: int
    result: Any
    cause: str = ""


class Persist(msgspec.Struct, frozen=True):
    """Make `data` durable, in the order of `number`; `Persisted(number)` comes back as an input."""

    number: int
    data: Any
    cause: str = ""


class Publish(msgspec.Struct, frozen=True):
    """Publish an event on the node's bus. Events are hints: a reader may miss one and sees the gap."""

    topic: str
    body: Any
    cause: str = ""


class Notify(msgspec.Struct, frozen=True):
    """Report a state change to the service that hosts the state machine."""

    what: str
    body: Any = None
    cause: str = ""


Effect = Send | Reply | Persist | Publish | Notify


class ImpossibleTransition(Exception):
    """An input is not allowed in the current state. The message includes the recent history."""


class Machine(Protocol):
    """The interface that the driver and the simulator require."""

    @property
    def deadline(self) -> float | None:
        """The monotonic time of the next step without input. None: never; 0: right after the pending input."""

    def step(self, now: float, input: Any = None) -> list[Effect]:
        """Process one input (None: the deadline expired) and return its effects in order."""

    def check_invariants(self) -> None:
        """Raise AssertionError when one of the machine's numbered invariants does not hold."""
