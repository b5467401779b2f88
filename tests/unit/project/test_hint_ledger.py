"""The ledger of writes at level ONE finds what is lost, doubled, resurrected or out of order."""

from collections.abc import Callable, Mapping
from typing import cast

import pytest

from kvstore.client import AsyncClient, WriteResult
from kvstore.model.primitives import ZERO_STAMP, Level
from kvstore.model.results import Receipt, Record
from tests.support.store.hint_ledger import HintLedger

KEY = b"k"


class FakeReceiptClient:
    """A client that serves receipts from a mapping: id -> (state, revision, reason)."""

    def __init__(self, receipts: Mapping[str, tuple[str, int | None, str | None]]) -> None:
        self._receipts = receipts

    async def wait_receipt(self, receipt_id: str, timeout_s: float | None = None) -> Receipt:
        state, revision, reason = self._receipts[receipt_id]
        return Receipt(receipt_id, Level.ONE, state, revision, reason)  # type: ignore[arg-type]


def level_one_result(receipt: str) -> WriteResult:
    return WriteResult(
        KEY, revision=None, version=None, level=Level.ONE, required=1, acked=1, outcome="pending", receipt=receipt
    )


def quorum_result(revision: int) -> WriteResult:
    return WriteResult(
        KEY, revision, version=1, level=Level.QUORUM, required=2, acked=2, outcome="committed", receipt=None
    )


def record(value: bytes, revision: int, version: int) -> Record:
    return Record(value, create_revision=1, mod_revision=revision, version=version, lease=0, stamp=ZERO_STAMP)


LedgerFiller = Callable[[HintLedger], None]


def record_two_writes(ledger: HintLedger) -> None:
    ledger.record(b"1", level_one_result("a"))
    ledger.record(b"2", level_one_result("b"))


async def settled_ledger(
    fill: LedgerFiller, receipts: Mapping[str, tuple[str, int | None, str | None]]
) -> tuple[HintLedger, list[str]]:
    ledger = HintLedger()
    fill(ledger)
    return ledger, await ledger.settle(cast(AsyncClient, FakeReceiptClient(receipts)))


async def test_correct_history_has_no_violations() -> None:
    ledger, problems = await settled_ledger(
        record_two_writes, {"a": ("committed", 4, None), "b": ("committed", 7, None)}
    )
    assert problems == []
    assert ledger.check_record(KEY, record(b"2", revision=7, version=2), "n1") is None
    assert not any(write.superseded for write in ledger.level_one_writes())


@pytest.mark.parametrize(
    "stored",
    [
        None,
        record(b"1", revision=4, version=1),
        record(b"2", revision=7, version=3),
        record(b"2", revision=7, version=1),
        record(b"2", revision=8, version=2),
        record(b"x", revision=7, version=2),
    ],
    ids=["key lost", "last write lost", "doubled", "first write lost", "other revision", "other value"],
)
async def test_a_lost_doubled_or_altered_write_is_found(stored: Record | None) -> None:
    ledger, _ = await settled_ledger(record_two_writes, {"a": ("committed", 4, None), "b": ("committed", 7, None)})
    assert ledger.check_record(KEY, stored, "n1") is not None


async def test_deleted_key_must_stay_absent_and_restart_its_version() -> None:
    def fill(ledger: HintLedger) -> None:
        record_two_writes(ledger)
        ledger.record(None, quorum_result(9))

    ledger, problems = await settled_ledger(fill, {"a": ("committed", 4, None), "b": ("superseded", None, None)})
    assert problems == []
    assert [write.superseded for write in ledger.level_one_writes()] == [False, True]
    assert ledger.check_record(KEY, None, "n1") is None
    assert ledger.check_record(KEY, record(b"2", revision=10, version=1), "n1") is not None

    ledger.record(b"3", quorum_result(11))
    assert ledger.check_record(KEY, record(b"3", revision=11, version=1), "n1") is None


@pytest.mark.parametrize(
    "receipts",
    [
        {"a": ("committed", 4, None), "b": ("superseded", None, None)},  # but no newer write exists
        {"a": ("committed", 7, None), "b": ("committed", 4, None)},
        {"a": ("committed", 4, None), "b": ("committed", 4, None)},
        {"a": ("unknown", None, "lost"), "b": ("committed", 4, None)},
        {"a": ("superseded", None, "conflict"), "b": ("committed", 4, None)},
        {"a": ("pending", None, None), "b": ("committed", 4, None)},
    ],
    ids=["superseded by nothing", "out of order", "same revision", "lost", "conflict", "still pending"],
)
async def test_inconsistent_receipt_is_found(
    receipts: Mapping[str, tuple[str, int | None, str | None]],
) -> None:
    _, problems = await settled_ledger(record_two_writes, receipts)
    assert len(problems) == 1
