"""Redis error replies, and how the project's own client parses them."""

import pytest

from kvstore.errors import DeadlineExceeded, InternalError, KvError, NoQuorum, Outcome
from kvstore.redis.wire.error_replies import MEANINGS, PREFIXES, error_reply, parse_error


@pytest.mark.parametrize("outcome", ["not_applied", "unknown", "committed"])
@pytest.mark.parametrize("kind", PREFIXES)
def test_write_outcome_round_trips_through_error_reply(kind: type[KvError], outcome: Outcome) -> None:
    assert parse_error(error_reply(kind("why", outcome=outcome)).decode()).outcome == outcome


@pytest.mark.parametrize("kind", PREFIXES)
def test_read_error_has_no_outcome(kind: type[KvError]) -> None:
    error = parse_error(error_reply(kind("why", read=True), read=True).decode(), read=True)
    assert error.outcome is None


def test_error_prefix_maps_to_the_http_error_class() -> None:
    error = parse_error(error_reply(NoQuorum("too few", leader="n2", missing=("n1", "n3"))).decode())
    assert type(error) is NoQuorum
    assert error.detail == "NOQUORUM too few (leader n2, missing n1,n3)"
    assert type(parse_error("UNKNOWNOUTCOME no answer")) is DeadlineExceeded


@pytest.mark.parametrize("prefix", MEANINGS)
def test_every_documented_prefix_has_its_outcome(prefix: str) -> None:
    """Every prefix except UNKNOWNOUTCOME and LEVELNOTMET means that nothing was applied."""
    expected = {"UNKNOWNOUTCOME": "unknown", "LEVELNOTMET": "committed"}.get(prefix, "not_applied")
    assert parse_error(f"{prefix} words").outcome == expected


def test_unknown_prefix_gives_unknown_write_outcome() -> None:
    assert (type(parse_error("WHATEVER x")), parse_error("WHATEVER x").outcome) == (InternalError, "unknown")
    assert parse_error("WHATEVER x", read=True).outcome is None
