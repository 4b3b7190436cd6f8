"""What a webhook's receiver gets after a forced recovery of the registry, with real daemons."""

import json
import shutil
import time

import pytest
from support.http_receiver import http_receiver
from support.waiting import block_until

pytestmark = pytest.mark.cluster


def test_a_forced_recovery_ends_only_the_alerts_that_may_have_been_open(start_flags) -> None:
    flags = start_flags(1)
    (node,) = flags.cluster
    set_up_at = time.time()
    (flags.folder / "on/n1.a").touch()
    with http_receiver() as receiver:

        def notifications() -> set[tuple[str, str, str]]:
            return {(each["condition"], each["key"]["Name"], each["state"]) for each in receiver.accepted()}

        def recover(awaited: set[tuple[str, str, str]]) -> None:
            """Run the node after a recovery, until the `awaited` notifications have arrived and nothing is pending.

            Each alert is stored by itself, so one may not be pending yet when another has been delivered.
            """
            receiver.requests = []
            assert node.covey("registry", "force", str(node.state), "--yes").code == 0
            node.start()
            node.wait_ready()
            block_until(lambda: awaited <= notifications(), f"the notifications {awaited}")
            node.wait("the deliveries", lambda rows: not any(row.get("pending") for row in rows), ask=listing)
            node.stop()

        listing = ("resources", "condition_ls")
        conditions = {"raised": {"class": "Flag", "event": "Running", "responses": ["pager"]}}
        responses = {"pager": {"webhook": receiver.url, "on": "both", "built_in_conditions": True}}
        text = json.dumps({"covey": 1, "conditions": conditions, "responses": responses})
        node.call("resources", "condition_define", text=text)
        node.call("resources", "ls", cls="Flag", fresh=True)
        block_until(receiver.accepted, "the alert")
        node.stop()
        block_until(lambda: time.time() > set_up_at + 1, "the next second, which is the unit of a recovery's time")
        recover({("raised", "a", "fired")})
        assert notifications() == {("raised", "a", "fired")}

        shutil.rmtree(node.state / "sent-alerts")
        recover({("raised", "a", "fired"), ("raised", "b", "rearmed")})
        assert ("raised", "a", "rearmed") not in notifications()
