"""The bank checker: totals, negative balances, and final balances that match the transfers."""

from typing import Any

import pytest

from kvjepsen.checking import bank
from kvjepsen.checking.verdict import Verdict
from kvjepsen.records import FINAL, UNMET, Operation
from tests.support.harness.histories import history, op

CREATE_ACCOUNTS = op("create", {"a": 10, "b": 10}, (0, 1))


def transfer(amount: int, at: tuple[int, int | None], **more: Any) -> Operation:
    return op("transfer", {"from": "a", "to": "b", "amount": amount}, at, **more)


def finding_kinds(*operations: Operation) -> set[str]:
    return {finding.kind for finding in bank.check(history(*operations)).findings}


def final_read(a: int, b: int) -> Operation:
    return op("read", {"a": a, "b": b}, (90, 91), client=FINAL, level="quorum")


def test_transfers_preserve_the_total_and_explain_the_balances() -> None:
    known = transfer(3, (2, 3))
    unknown = transfer(2, (4, None))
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
    overdrawn = op("read", {"a": -2, "b": 22}, (4, 5))
    assert finding_kinds(CREATE_ACCOUNTS, transfer(12, (2, 3)), overdrawn) == {"below zero"}


@pytest.mark.parametrize(
    "shown", [final_read(10, 10), final_read(4, 16), final_read(8, 12)], ids=["lost", "duplicated", "partial"]
)
def test_lost_duplicated_or_partial_transfer_gives_wrong_balance(shown: Operation) -> None:
    assert finding_kinds(CREATE_ACCOUNTS, transfer(3, (2, 3)), shown) == {"wrong balance"}


def test_history_without_reads_is_unknown() -> None:
    assert bank.check(history(CREATE_ACCOUNTS, transfer(3, (2, 3)))).verdict is Verdict.UNKNOWN


ACCOUNTS = {"a": 10, "b": 10}
REFUSED_CREATION = op("create", ACCOUNTS, (0, 1), fail="storage_full")
UNKNOWN_CREATION = op("create", ACCOUNTS, (0, None))
NO_ACCOUNTS = op("read", {}, (90, 91), client=FINAL, level="quorum")


@pytest.mark.parametrize("creation", [REFUSED_CREATION, UNKNOWN_CREATION], ids=["refused", "unknown"])
def test_accounts_that_were_never_created_are_not_lost_money(creation: Operation) -> None:
    assert bank.check(history(creation, NO_ACCOUNTS)).verdict is Verdict.UNKNOWN


def test_repeated_creation_is_checked_like_a_first_one() -> None:
    created = (REFUSED_CREATION, op("create", ACCOUNTS, (2, 3)), transfer(3, (4, 5)))
    assert bank.check(history(*created, final_read(7, 13))).verdict is Verdict.VALID
    assert finding_kinds(*created, final_read(10, 10)) == {"wrong balance"}
    assert finding_kinds(*created, NO_ACCOUNTS) == {"missing"}


@pytest.mark.parametrize(
    "proof",
    [op("create", ACCOUNTS, (2, 3), fail=UNMET), transfer(3, (2, 3)), op("read", ACCOUNTS, (2, 3), level="one")],
    ids=["second creation", "transfer", "read"],
)
def test_accounts_of_a_creation_with_unknown_outcome_must_stay_once_they_were_seen(proof: Operation) -> None:
    assert finding_kinds(UNKNOWN_CREATION, proof, NO_ACCOUNTS) == {"missing"}


def test_refused_creation_that_took_effect_is_found() -> None:
    assert finding_kinds(REFUSED_CREATION, final_read(10, 10)) == {"unexpected"}


def test_accounts_from_before_the_history_are_not_judged() -> None:
    found = bank.check(history(op("create", ACCOUNTS, (0, 1), fail=UNMET), final_read(4, 16)))
    assert found.verdict is Verdict.UNKNOWN


def test_final_balances_that_cannot_be_searched_are_not_decided() -> None:
    huge_unknown = transfer(1 << 21, (2, None))
    assert bank.check(history(CREATE_ACCOUNTS, huge_unknown, final_read(9, 11))).verdict is Verdict.UNKNOWN
