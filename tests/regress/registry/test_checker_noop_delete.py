"""Of two deletes that report the same revision, the checker must find the one that created it."""

import pytest
from covey.testing import NotLinearizable, Transaction, check_transactions

ANSWERED = [
    Transaction(0, 1, (("a", "x"), ("b", "y")), revision=1),
    Transaction(3, 6, (("a", None),), revision=3),
    Transaction(4, 5, (("b", None),), revision=3),
]


def test_only_an_unanswered_delete_can_explain_the_revision() -> None:
    assert check_transactions([*ANSWERED, Transaction(2, None, (("a", None),))])
    with pytest.raises(NotLinearizable):
        check_transactions(ANSWERED)
