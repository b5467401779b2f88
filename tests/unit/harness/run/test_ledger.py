"""Which observations the durability ledger reports as violations."""

import pytest

from kvjepsen.run.ledger import Ledger
from kvstore.model.primitives import ZERO_STAMP
from kvstore.model.results import Record

KEY = b"k"


def record(value: bytes, mod_revision: int) -> Record:
    return Record(value, mod_revision, mod_revision, version=1, lease=0, stamp=ZERO_STAMP)


@pytest.fixture
def ledger() -> Ledger:
    """One key, acknowledged with value "new" at revision 7 after "old" at revision 5."""
    ledger = Ledger()
    ledger.acknowledge(ledger.attempt(KEY, b"old"), 5, "quorum")
    ledger.acknowledge(ledger.attempt(KEY, b"new"), 7, "all")
    return ledger


def finding_kind(ledger: Ledger, seen: Record | None, key: bytes = KEY) -> str | None:
    finding = ledger.check_record(key, seen, "n1 at ONE")
    return None if finding is None else finding.kind


def test_acknowledged_value_is_valid(ledger: Ledger) -> None:
    assert finding_kind(ledger, record(b"new", 7)) is None


def test_missing_acknowledged_key_is_reported_as_lost(ledger: Ledger) -> None:
    assert finding_kind(ledger, None) == "lost"


def test_previous_value_is_reported_as_stale(ledger: Ledger) -> None:
    assert finding_kind(ledger, record(b"old", 5)) == "stale"


@pytest.mark.parametrize(
    "seen",
    [record(b"other", 7), record(b"other", 8), record(b"old", 8), record(b"new", 8)],
    ids=["other value", "other value later", "old value later", "same value later"],
)
def test_unexpected_value_or_revision_is_reported_as_altered(ledger: Ledger, seen: Record) -> None:
    assert finding_kind(ledger, seen) == "altered"


def test_unknown_write_may_appear_only_at_a_higher_revision(ledger: Ledger) -> None:
    ledger.attempt(KEY, b"perhaps")
    assert finding_kind(ledger, record(b"perhaps", 8)) is None
    assert finding_kind(ledger, record(b"new", 7)) is None
    assert finding_kind(ledger, record(b"perhaps", 7)) == "altered"
    assert finding_kind(ledger, record(b"perhaps", 6)) == "stale"
    assert ledger.unknown == 1


def test_refused_write_must_never_be_visible(ledger: Ledger) -> None:
    ledger.refuse(ledger.attempt(KEY, b"refused"))
    assert finding_kind(ledger, record(b"refused", 8)) == "altered"
    assert (ledger.acknowledged, ledger.refused, ledger.unknown) == (2, 1, 0)


def test_an_acknowledged_delete_leaves_the_key_absent(ledger: Ledger) -> None:
    ledger.acknowledge(ledger.attempt(KEY, None), 9, "quorum")
    assert finding_kind(ledger, None) is None
    assert finding_kind(ledger, record(b"new", 7)) == "stale"
    assert finding_kind(ledger, record(b"new", 10)) == "altered"


def test_a_delete_of_unknown_outcome_may_have_removed_the_key(ledger: Ledger) -> None:
    ledger.attempt(KEY, None)
    assert finding_kind(ledger, None) is None
    assert finding_kind(ledger, record(b"new", 7)) is None


def test_a_put_repeated_after_an_unknown_outcome_may_have_been_applied_twice() -> None:
    ledger = Ledger()
    ledger.attempt(KEY, b"value")
    ledger.acknowledge(ledger.attempt(KEY, b"value"), 3, "quorum")
    assert finding_kind(ledger, record(b"value", 3)) is None
    assert finding_kind(ledger, record(b"value", 4)) is None


def test_unacknowledged_key_may_be_absent_or_hold_attempted_value() -> None:
    ledger = Ledger()
    ledger.attempt(KEY, b"tried")
    assert finding_kind(ledger, None) is None
    assert finding_kind(ledger, record(b"tried", 3)) is None
    assert finding_kind(ledger, record(b"never tried", 3)) == "altered"


def test_key_that_was_never_written_is_reported_as_invented(ledger: Ledger) -> None:
    assert finding_kind(ledger, record(b"x", 9), key=b"stranger") == "invented"
    assert finding_kind(ledger, None, key=b"stranger") is None


def test_duplicate_revision_is_found_without_reads(ledger: Ledger) -> None:
    ledger.acknowledge(ledger.attempt(b"other", b"x"), 7, "quorum")
    assert [finding.kind for finding in ledger.findings] == ["repeated revision"]


def test_decreasing_revision_is_found_without_reads(ledger: Ledger) -> None:
    ledger.acknowledge(ledger.attempt(KEY, b"x"), 6, "quorum")
    assert [finding.kind for finding in ledger.findings] == ["revision went back"]


def test_valid_history_has_no_findings(ledger: Ledger) -> None:
    assert ledger.findings == []
