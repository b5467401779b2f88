"""What the Redis door says of an error, and what its own client understands of it."""

import pytest

from kvstore.errors import DeadlineExceeded, InternalError, KvError, NoQuorum, Outcome
from kvstore.redis.replies import MEANINGS, PREFIXES, error_reply, parse_error


@pytest.mark.parametrize("outcome", ["not_applied", "unknown", "committed"])
@pytest.mark.parametrize("kind", PREFIXES)
def test_a_client_understands_the_outcome_of_a_write_that_the_door_has_told(
    kind: type[KvError], outcome: Outcome
) -> None:
    assert parse_error(error_reply(kind("why", outcome=outcome)).decode()).outcome == outcome


@pytest.mark.parametrize("kind", PREFIXES)
def test_what_only_reads_has_no_outcome(kind: type[KvError]) -> None:
    failed = parse_error(error_reply(kind("why", read=True), read=True).decode(), read=True)
    assert failed.outcome is None


def test_the_code_is_that_of_the_http_api_where_the_first_word_tells_it() -> None:
    failed = parse_error(error_reply(NoQuorum("too few", leader="n2", missing=("n1", "n3"))).decode())
    assert type(failed) is NoQuorum
    assert failed.detail == "NOQUORUM too few (leader n2, missing n1,n3)"
    assert type(parse_error("UNKNOWNOUTCOME no answer")) is DeadlineExceeded


@pytest.mark.parametrize("prefix", MEANINGS)
def test_every_first_word_of_the_page_is_understood(prefix: str) -> None:
    """The page says of all but three that nothing was applied, or that they are not of a write."""
    expected = {"UNKNOWNOUTCOME": "unknown", "LEVELNOTMET": "committed"}.get(prefix, "not_applied")
    assert parse_error(f"{prefix} words").outcome == expected


def test_a_first_word_that_nobody_knows_says_nothing_about_a_write() -> None:
    assert (type(parse_error("WHATEVER x")), parse_error("WHATEVER x").outcome) == (InternalError, "unknown")
    assert parse_error("WHATEVER x", read=True).outcome is None
