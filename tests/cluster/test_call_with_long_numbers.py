"""`covey call` with numbers that have more digits than a float holds."""

import json
from decimal import Decimal

import covey
import pydantic
from covey.testing import running_cluster

LONG = "12345678901234567.89"


class Order(pydantic.BaseModel):
    prices: list[Decimal]


def test_a_number_is_rounded_for_a_float_but_not_for_a_decimal() -> None:
    received = []

    def pay(amount: Decimal | None = None, order: Order | None = None, at: float | None = None) -> None:
        received.append(amount or order or at)

    with running_cluster() as (node,), covey.connect_sync(node.state) as bus, bus.serve("till", {"pay": pay}):
        for words in [f"amount={LONG}"], [f'order={{"prices": [1.5, {LONG}]}}'], [f"amount={LONG}", "--node", "all"]:
            refusal = node.covey("call", "till", "pay", *words)
            assert refusal.code == 2
            assert f"'\"{LONG}\"'" in refusal.err
        assert not received

        for argument in f"amount={json.dumps(LONG)}", "amount=19.99", f"at={LONG}":
            assert node.covey("call", "till", "pay", argument).code == 0
        assert received == [Decimal(LONG), Decimal("19.99"), float(LONG)]
