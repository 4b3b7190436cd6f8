"""The blocking forms of a subscription and a group."""

from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, Self

from covey.bus.rpc.events.subscription import Event, Subscription, take_arrived
from covey.bus.rpc.services.handler_threads import HandlerThreads
from covey.components.client.groups import Group, GroupEvent, GroupEvents, GroupProposal
from covey.components.interfaces.groups import GroupMember
from covey.config.fields.quantity_text import DurationLike
from covey.errors import ConnectionLost

from .loop_thread import LoopThread, SyncIterator
from .methods import Forwarded, SyncForm, make_blocking


class _SyncEvents[T](SyncIterator[T], SyncForm):
    def _resolve(self) -> tuple[LoopThread, Any]:
        return self._loop, self._events


class SyncSubscription(_SyncEvents[Event]):
    """The blocking form of `covey.Subscription`. It unsubscribes after a `with` block, or if it is dropped."""

    _events: Subscription

    missed = Forwarded[int]()
    missed_is_exact = Forwarded[bool]()
    ready = make_blocking(Subscription.ready)

    def __init__(self, loop: LoopThread, events: Subscription) -> None:
        # Asking the loop costs far more than an event, so each fetch also brings those that follow its own.
        super().__init__(loop, events, partial(take_arrived, events))

    @property
    def backlog(self) -> int:
        """The number of events that have arrived and wait to be read."""
        return self._events.backlog + len(self._fetcher.arrived)

    def close(self) -> None:
        """Unsubscribe and end the iteration."""
        self._loop.clean_up(self._events.aclose)


class SyncLatestSubscription(SyncSubscription):
    """A subscription with `latest=True`. It fetches nothing in the background, because that event would grow old."""

    def get(self, timeout: DurationLike | None = None) -> Event:
        """Return the next event; raises Timeout after `timeout` seconds, and StopIteration at the end."""
        self._loop.check_process()
        try:
            event: Event = self._loop.run(self._events.get, timeout)
        except StopAsyncIteration:
            raise StopIteration from None
        except ConnectionLost:
            if self._loop.is_closed:
                raise StopIteration from None
            raise
        return event


class SyncGroupEvents(_SyncEvents[GroupEvent]):
    """The blocking form of `covey.GroupEvents`."""

    name = Forwarded[str]()
    members = Forwarded[tuple[GroupMember, ...]]()
    view = Forwarded[int]()
    state = Forwarded[Any]()
    frozen = Forwarded[bool]()
    begin = make_blocking(GroupEvents.begin)


class SyncGroup(SyncGroupEvents):
    """The blocking form of `covey.Group`. It joins on entry, and leaves on exit."""

    _events: Group

    me = Forwarded[GroupMember | None]()
    broadcast = make_blocking(Group.broadcast)
    set_state = make_blocking(Group.set_state)
    propose = make_blocking(Group.propose)
    expel = make_blocking(Group.expel)

    def __init__(self, loop: LoopThread, group: Group) -> None:
        super().__init__(loop, group)
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        self._cleanup.enter_context(self._loop.entered(self._events))
        self._discard_fetched()
        return self

    def __exit__(self, *_: object) -> None:
        self._discard_fetched()
        self._cleanup.close()

    def vote[T](self, judge: Callable[[GroupProposal], T]) -> Callable[[GroupProposal], T]:
        """Set the function that votes for this member. It runs on a worker thread."""
        worker = self._cleanup.enter_context(closing(HandlerThreads("vote")))
        self._loop.run(self._events.vote, partial(worker.run, judge))
        return judge
