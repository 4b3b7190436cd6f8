"""Neither a tap nor a command shows a secret of a job, although its queue decodes, forwards and stores it."""

import asyncio
import base64
from collections.abc import Callable

import covey
import pytest
from covey.cli.core.options import Settings
from covey.cli.core.session import Session
from covey.cli.queue.calls import fetch_job
from covey.components.daemon.process.test_harness import HostedCluster
from covey.components.interfaces.queue import call_queue
from covey.errors import CoveyError
from covey.testing import clock, cluster
from pydantic import BaseModel, Field, SecretStr

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = pytest.mark.slow

SECRET = "hunter2-Xq7vLm0"
"""Nothing in it repeats, so compression leaves it as it is."""


def is_shown(text: str, shown: str) -> bool:
    encoded = (base64.b64encode(bytes(offset) + text.encode())[4:-4].decode() for offset in range(3))
    return any(spelling in shown for spelling in (text, *encoded))


def test_the_secrets_of_bodies_and_results_are_hidden_on_every_node(cluster: Callable[[int], HostedCluster]) -> None:
    first, second = cluster(2)

    async def check(body: dict[str, str]) -> SecretStr:
        return SecretStr(body["password"] + "!")

    async def main() -> None:
        queue = second.bus.queue("logins")
        await queue.subscribe("login")
        async with queue.work(check):
            await second.bus.publish("login", {"password": SecretStr(SECRET)}, durable=True)
            await second.bus.publish("login", {"password": SecretStr(SECRET), "shared": bytes(999)}, durable=True)
            job = await queue.put({"password": SecretStr(SECRET)})
            assert await job.result(timeout=20) == f"{SECRET}!"
            await second.bus.publish("login", {"password": SecretStr(SECRET)})
            await queue.put({"password": SecretStr(SECRET), "large": bytes(300_000)})
            await asyncio.sleep(1)
        await second.bus.queue("other").put("an unmarked body")
        for node in (first, second):
            tap = (await node.bus.call("bus", "tap_attach", payload=True, last=600))["tap"]
            shown = ""
            while records := (await node.bus.call("bus", "tap_next", tap=tap, wait=0))["records"]:
                shown += repr(records)
            assert is_shown("an unmarked body", shown)
            assert not is_shown(SECRET, shown)

    first.run(main())


def test_queue_show_redacts_exactly_the_secrets(cluster: Callable[[int], HostedCluster]) -> None:
    first, second = cluster(2)
    login = {"user": "ann", "passwords": [SecretStr(SECRET)]}
    redacted = {"user": "ann", "passwords": ["<redacted>"]}

    async def log_in(body: object) -> object:
        return login

    async def show(queue: str) -> list[object]:
        session = Session(second.bus, Settings(), timeout=20)
        jobs = [await fetch_job(session, queue, job.id) for job in (await call_queue(session).jobs(queue=queue)).jobs]
        assert SECRET not in repr(jobs)
        return [job.body for job in jobs]

    async def main() -> None:
        queue = second.bus.queue("logins")
        await queue.subscribe("login")
        await queue.put(login)
        await queue.put(login | {"large": "x" * 300_000})
        await second.bus.publish("login", login, durable=True)
        for plain in (login, SecretStr(SECRET), {"user": "bob"}):
            await second.bus.publish("login", plain)
        await asyncio.sleep(1)
        large = redacted | {"large": "x" * 300_000}
        assert await show("logins") == [redacted, large, redacted, redacted, "<redacted>", {"user": "bob"}]

        queue = second.bus.queue("results")
        async with queue.work(log_in):
            job = await queue.put(None)
            assert (await job.result(timeout=20))["passwords"] == [SECRET]
        assert (await fetch_job(Session(second.bus, Settings(), timeout=20), "results", job.id)).result == redacted

    first.run(main())


class Login(BaseModel):
    user: str
    password: SecretStr = Field(validation_alias="pin")


def test_a_handlers_put_hides_plain_text_for_a_secret(
    cluster: Callable[[int], HostedCluster], caplog: pytest.LogCaptureFixture
) -> None:
    (node,) = cluster(1)
    app = covey.App("accounts")

    @app.job("logins")
    async def log_in(login: Login) -> None:
        raise RuntimeError(f"{login.user} sent {len(secret := login.password.get_secret_value())} in {secret}")

    async def main() -> None:
        async with app.running(node.state):
            job = await log_in.put(node.bus, {"user": "anna", "pin": SECRET}, attempts=1)
            with pytest.raises(CoveyError, match=f"anna sent {len(SECRET)} in <redacted>"):
                await job.result(timeout=20)
        tap = (await node.bus.call("bus", "tap_attach", payload=True, last=600))["tap"]
        shown = ""
        while records := (await node.bus.call("bus", "tap_next", tap=tap, wait=0))["records"]:
            shown += repr(records)
        assert "registry.add_job" in shown and not is_shown(SECRET, shown)

    node.run(main())
    assert "Traceback" in caplog.text and SECRET not in caplog.text


def test_the_error_of_a_job_does_not_quote_its_secret(cluster: Callable[[int], HostedCluster]) -> None:
    (node,) = cluster(1)

    async def log_in(body: dict[str, str]) -> None:
        raise RuntimeError(f"{body['user']} cannot log in with {body['password']}")

    async def main() -> None:
        queue = node.bus.queue("logins")
        async with queue.work(log_in):
            job = await queue.put({"user": "anna", "password": SecretStr("quoted-secret")}, attempts=1)
            with pytest.raises(CoveyError):
                await job.result(timeout=20)
        error = (await call_queue(node.bus).job(queue="logins", id=job.id)).error
        assert "anna cannot log in with <redacted>" in error.message
        assert "quoted-secret" not in error.traceback

    node.run(main())
