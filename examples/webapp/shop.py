"""The service that takes orders and mails their receipts: `covey run shop:app`."""

from mailbox import Maildir

import covey
from orders import MIDDLEWARE, Order

app = covey.App("shop", middleware=MIDDLEWARE)


@app.method
async def place(order: Order, bus: covey.Connection) -> int:
    """Return the price in cents, once every subscribed queue has stored the order."""
    price = await bus.registry.get(f"/app/shop/prices/{order.item}")
    await bus.publish("order.placed", order, durable=True, id=order.id)
    return price.value_as(int)


@app.event("order.placed", queue="mail", concurrency=4, timeout=60, isolate=True)
def mail_receipt(order: Order) -> None:
    """Write a receipt to the directory `outbox`. A mail library may hang, so each attempt has its own process."""
    text = f"To: {order.email}\nSubject: Order {order.id}\n\nYour {order.item} is on its way.\n"
    Maildir("outbox").add(text.encode())
