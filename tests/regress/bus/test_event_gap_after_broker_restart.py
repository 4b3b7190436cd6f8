"""A restarted broker does not know how long a link was down, so remote subscriptions look back to their start."""

import msgspec
from covey.bus.messages import Subscribe
from covey.bus.rpc.events.subscription import Subscriptions


async def test_a_remote_subscription_is_renewed_from_its_start() -> None:
    sent: list[Subscribe] = []

    subscriptions = Subscriptions(lambda _, body: sent.append(msgspec.msgpack.decode(body, type=Subscribe)))
    subscriptions.configure(1)
    opened = [subscriptions.add("app.*", node) for node in (1, 2)]
    for subscription in opened:
        subscription._receiver.started_at -= 100
    subscriptions.resubscribe(1.0)

    local, remote = sent[-2:]
    assert round(local.since) == 1
    assert remote.since > 100
