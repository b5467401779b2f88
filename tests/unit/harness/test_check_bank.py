"""The bank checker: totals, negative balances, and final balances that match the transfers."""

from typing import Any

import pytest

from kvjepsen.checking import bank
from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import FINAL, Operation
from tests.support.harness.histories import history, op

CREATE_ACCOUNTS = op("create", {"a": 10, "b": 10}, (0, 1))


def transfer(amount: int, at: tuple[int, int | None], **more: Any) -> Operation:
    return op("transfer", {"from": "a", "to": "b", "amount": amount}, at, **more)


def finding_kinds(*operations: Operation) -> set[str]:
    return {finding.kind for finding in bank.check(history(*operations)).findings}


def final_read(a: int, b: int) -> Operation:
    return op("read", {"a": a, "b": b}, (90, 91), client=FINAL, level="quorum")


def test_transfers_preserve_the_total_and_explain_the_balances() -> None:
    known, unknown = transfer(3, (2, 3)), transfer(2, (4, None))
    refused = transfer(5, (6, 7), fail="precondition_failed")
    for shown in (final_read(7, 13), final_read(5, 15)):
        result = bank.check(history(CREATE_ACCOUNTS, known, unknown, refused, shown))
        assert (result.verdict, result.acknowledged, result.unknown, result.refused) == (Verdict.VALID, 1, 1, 1)


@pytest.mark.parametrize("level", ["quorum", "one"])
@pytest.mark.parametrize("how", ["whole", "past", "pages"])
def test_read_with_wrong_total_is_found(level: str, how: str) -> None:
    read = op("read", {"a": 7, "b": 10}, (4, 5), level=level)
    read.value = how
    assert finding_kinds(CREATE_ACCOUNTS, transfer(3, (2, 3)), read) == {"wrong total"}


def test_read_shows_all_accounts_once_they_are_created() -> None:
    assert finding_kinds(CREATE_ACCOUNTS, op("read", {"a": 10}, (2, 3))) == {"accounts"}
    assert finding_kinds(CREATE_ACCOUNTS, op("read", {}, (2, 3))) == {"missing"}
    assert finding_kinds(CREATE_ACCOUNTS, op("read", {}, (2, 3), level="one")) == set()
    assert finding_kinds(op("create", {"a": 10, "b": 10}, (0, 3)), op("read", {}, (1, 2))) == set()


def test_negative_balance_is_found() -> None:
    assert finding_kinds(CREATE_ACCOUNTS, transfer(12, (2, 3)), op("read", {"a": -2, "b": 22}, (4, 5))) == {
        "below zero"
    }


@pytest.mark.parametrize("shown", [final_read(10, 10), final_read(4, 16), final_read(8, 12)])
def test_lost_duplicated_or_partial_transfer_gives_wrong_balance(shown: Operation) -> None:
    assert finding_kinds(CREATE_ACCOUNTS, transfer(3, (2, 3)), shown) == {"wrong balance"}


def test_history_without_reads_is_unknown() -> None:
    assert bank.check(history(CREATE_ACCOUNTS, transfer(3, (2, 3)))).verdict is Verdict.UNKNOWN
