"""docs/reference/limits.md matches `kvstore/limits.py`, for both client protocols and the peer port."""

import re

import pytest

from kvstore import limits
from tests.support.commands import ROOT

PAGE = (ROOT / "docs/reference/limits.md").read_text(encoding="utf-8")


def mib(count: int) -> str:
    return f"{count >> 20} MiB"


KEY = f"{limits.KEY_BYTES_MAX:,} bytes"
VALUE = mib(limits.VALUE_BYTES_MAX)


@pytest.mark.parametrize(
    ("row_title", "http", "redis"),
    [
        ("key", KEY, KEY),
        ("value", VALUE, VALUE),
        (
            "one request",
            f"transaction {mib(limits.TXN_BODY_BYTES_MAX)}, batch {mib(limits.BATCH_BODY_BYTES_MAX)}, "
            f"other bodies {limits.ADMIN_BODY_BYTES_MAX >> 10} KiB",
            f"{limits.REDIS_ARGUMENTS_MAX:,} arguments, {mib(limits.REDIS_COMMAND_BYTES_MAX)}",
        ),
        (
            "waiting on one connection",
            "",
            f"{limits.REDIS_PIPELINE_COMMANDS_MAX:,} commands, {mib(limits.REDIS_PIPELINE_BYTES_MAX)}",
        ),
        (
            "one answer",
            f"range {mib(limits.RANGE_PAGE_BYTES_MAX)} or {limits.RANGE_LIMIT_MAX:,} keys, "
            f"batch {mib(limits.BATCH_VALUES_BYTES_MAX)}",
            f"{mib(limits.REDIS_REPLY_BYTES_MAX)}; [more for streams](redis.md#streams)",
        ),
        (
            "operations",
            f"transaction {limits.TXN_OPS_MAX}, batch {limits.BATCH_OPS_MAX:,}",
            f"transaction {limits.REDIS_QUEUED_COMMANDS_MAX:,}",
        ),
        ("connections", f"{limits.HTTP_CONNECTIONS_MAX:,}", f"{limits.REDIS_CONNECTIONS_MAX:,}"),
        (
            "connections of one address (`connections_per_address`)",
            f"{limits.HTTP_CONNECTIONS_PER_ADDRESS_MAX:,}",
            f"{limits.REDIS_CONNECTIONS_PER_ADDRESS_MAX:,}",
        ),
        (
            "time",
            f"body {limits.HTTP_BODY_READ_S_MAX:g} s, silence {limits.HTTP_IDLE_S_MAX:g} s",
            f"answers not read {limits.REDIS_WRITE_S_MAX:g} s",
        ),
        (
            "watches; what one has not read",
            f"{limits.WATCHES_MAX:,}; {limits.WATCH_QUEUE_CHANGES_MAX:,} changes "
            f"or {mib(limits.WATCH_QUEUE_BYTES_MAX)}",
            f"channels {limits.REDIS_CHANNELS_MAX:,}, patterns {limits.REDIS_SUBSCRIPTIONS_MAX} a connection",
        ),
    ],
)
def test_protocol_limits_match_the_page(row_title: str, http: str, redis: str) -> None:
    cells = f"| {row_title} | {http} | {redis} |"
    assert cells.replace("  ", " ") in PAGE


def test_memory_budget_matches_the_page() -> None:
    least, most, etcd = map(mib, (limits.BUFFER_BYTES_MIN, limits.BUFFER_BYTES_MAX, limits.ETCD_BUFFER_BYTES_MAX))
    assert f"at least {least} and at most {most} ({etcd} with" in PAGE
    assert (
        f"than {limits.BUFFER_SMALL_BYTES >> 10} KiB and have neither sent nor read for {limits.BUFFER_STALLED_S:g} s"
        in PAGE
    )


def test_peer_port_limits_match_the_page() -> None:
    text = re.sub(r"\s+", " ", PAGE)
    frame = mib(limits.FRAME_BYTES_MAX)
    decompressed = mib(limits.DECOMPRESSED_BYTES_MAX)
    assert f"a frame has at most {frame}, {decompressed} decompressed" in text
    assert (
        f"{limits.HANDSHAKES_PENDING_MAX} unidentified connections at a time, for {limits.HANDSHAKE_S_MAX:g} s "
        f"and {limits.HANDSHAKE_BYTES_MAX >> 10} KiB each"
    ) in text
