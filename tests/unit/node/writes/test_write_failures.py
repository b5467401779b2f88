"""The table of outcomes of unacknowledged writes is consistent, and the manual matches it."""

import re

import pytest

from kvstore import write_failures
from kvstore.errors import DeadlineExceeded, InternalError, Unavailable
from kvstore.write_failures import FAILURES, WriteFailure
from tests.support.commands import ROOT

PAGE = ROOT / "docs/concepts/levels.md"


def test_consistency_page_has_one_row_for_each_response() -> None:
    response = re.compile(r"^\| (\d+) `(\w+)` \| `(\w+)` \|", re.MULTILINE)
    responses = {(str(failure.error.status), failure.error.code, failure.outcome) for failure in FAILURES}

    assert sorted(response.findall(PAGE.read_text(encoding="utf-8"))) == sorted(responses)
    assert set(response.findall(write_failures.table())) == responses


def test_every_failure_of_the_module_is_in_the_table() -> None:
    named = [value for value in vars(write_failures).values() if isinstance(value, WriteFailure)]
    assert {failure.what for failure in FAILURES} == {failure.what for failure in named}


def test_every_kind_of_unavailability_is_in_the_table() -> None:
    kinds = {kind for kind in Unavailable.__subclasses__() if kind.__module__ == Unavailable.__module__}
    assert kinds <= {failure.error for failure in FAILURES}


@pytest.mark.parametrize("failure", FAILURES, ids=lambda failure: failure.what)
def test_each_outcome_has_its_matching_status(failure: WriteFailure) -> None:
    """503, 507 and 429 promise that nothing was applied, so the write may be sent again. 500 and 504 do not."""
    error = write_failures.error(failure)
    assert error.outcome == failure.outcome
    if issubclass(failure.error, DeadlineExceeded | InternalError):
        assert failure.outcome in ("unknown", "committed")
        assert not error.retry_safe
    else:
        assert failure.outcome == "not_applied"
        assert error.retry_safe
    assert issubclass(failure.error, (DeadlineExceeded, InternalError, Unavailable)) or error.status in (429, 507)
