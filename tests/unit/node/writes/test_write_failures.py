"""The table of outcomes of unacknowledged writes is consistent, and the manual matches it."""

import re

import pytest

from kvstore import write_failures
from kvstore.errors import DeadlineExceeded, InternalError, Unavailable
from kvstore.write_failures import FAILURES, WriteFailure
from tests.support.commands import ROOT

PAGE = ROOT / "docs/reference/http-api.md"


def test_manual_has_each_response_with_its_outcome() -> None:
    responses = {(str(failure.error.status), failure.error.code, failure.outcome) for failure in FAILURES}
    rows = re.findall(r"(?m)^\| (\d+) \| (\w+) \| (.*?) \|", PAGE.read_text(encoding="utf-8"))
    documented = {(status, code, outcome) for status, code, text in rows for outcome in re.findall(r"\w+", text)}

    assert responses - documented == set()
    assert set(re.findall(r"(?m)^\| (\d+) `(\w+)` \| `(\w+)` \|", write_failures.table())) == responses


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
