"""A worker that quotes prices and takes orders. Start any number of them on any nodes, and stop one with SIGTERM."""

import signal
import threading
from dataclasses import dataclass
from functools import partial

import covey
from shop import MIDDLEWARE, PRICES, SERVICE, Quote

WAREHOUSE_NODE = "n3"
ORDERS = "orders"


@dataclass(frozen=True)
class Order:
    """The body of a job in the queue of orders."""

    item: str
    count: int


def quote(bus: covey.SyncConnection, item: str, count: int) -> Quote:
    """Return the price of `count` items."""
    try:
        price = bus.registry.get(PRICES + item).value_as(int)
    except covey.KeyNotFound, covey.BadKey:
        raise covey.Refused(f"{item!r} is not for sale") from None
    return Quote(item, price * count, bus.node.name)


def order(bus: covey.SyncConnection, item: str, count: int) -> Quote:
    """Queue an order, and return its price. The order waits in the queue while the warehouse is down."""
    price = quote(bus, item, count)
    bus.queue(ORDERS).put(Order(item, count), attempts=20)
    return price


def deliver(bus: covey.SyncConnection, order: Order, job: covey.RunningJob) -> None:
    """Add an order to the warehouse's list. A job can run twice, so its id lets the warehouse ignore a duplicate."""
    line = f"{order.count} {order.item} (order {job.id})"
    bus.resources.run("Note", "orders", "Append", {"Line": line}, node=WAREHOUSE_NODE)


def main() -> None:
    """Serve until SIGTERM or Ctrl-C. Leaving the block finishes the requests and jobs that were accepted."""
    stopping = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda _number, _frame: stopping.set())
    with covey.connect_sync(middleware=MIDDLEWARE) as bus:
        handlers = {"quote": partial(quote, bus), "order": partial(order, bus)}
        with (
            bus.queue(ORDERS).work(partial(deliver, bus)),
            bus.serve(SERVICE, handlers, shared="cluster", concurrency=2),
        ):
            print("ready", flush=True)
            stopping.wait()


if __name__ == "__main__":
    main()
