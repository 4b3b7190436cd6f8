"""Storm 50193: of two deletes with one revision the judge took the wrong one for its writer, and blamed the other."""

from __future__ import annotations

import pytest
from covey.testing import NotLinearizable, Transaction, check_transactions

ANSWERED = [
    Transaction(0, 1, (("a", "x"), ("b", "y")), revision=1),
    Transaction(3, 6, (("a", None),), revision=3),
    Transaction(4, 5, (("b", None),), revision=3),
]


def test_a_delete_without_an_answer_explains_it_and_nothing_else_does() -> None:
    assert check_transactions([*ANSWERED, Transaction(2, None, (("a", None),))])
    with pytest.raises(NotLinearizable):
        check_transactions(ANSWERED)
