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
HTTP_LIMITS = {
    "key": KEY,
    "value": VALUE,
    "body of a transaction": mib(limits.TXN_BODY_BYTES_MAX),
    "body of a batch": mib(limits.BATCH_BODY_BYTES_MAX),
    "other bodies": f"{limits.ADMIN_BODY_BYTES_MAX >> 10} KiB",
    "response to a batch": mib(limits.BATCH_VALUES_BYTES_MAX),
    "page of a range": f"{mib(limits.RANGE_PAGE_BYTES_MAX)} or {limits.RANGE_LIMIT_MAX:,} keys",
    "transaction": f"{limits.LARGE_TXN_OPS_MAX:,} operations",
    "batch": f"{limits.BATCH_OPS_MAX:,} operations",
    "sending a body": f"{limits.HTTP_BODY_READ_S_MAX:g} s",
    "silence": f"{limits.HTTP_IDLE_S_MAX:g} s",
    "connections": f"{limits.HTTP_CONNECTIONS_MAX:,}",
    "watches": f"{limits.WATCHES_MAX:,}",
    "unread changes of a watch": f"{limits.WATCH_QUEUE_CHANGES_MAX:,} or {mib(limits.WATCH_QUEUE_BYTES_MAX)}",
}
REDIS_LIMITS = {
    "key": KEY,
    "value": VALUE,
    "command": f"{limits.REDIS_ARGUMENTS_MAX:,} arguments or {mib(limits.REDIS_COMMAND_BYTES_MAX)}",
    "waiting commands of a connection": (
        f"{limits.REDIS_PIPELINE_COMMANDS_MAX:,} or {mib(limits.REDIS_PIPELINE_BYTES_MAX)}"
    ),
    "reply": f"{mib(limits.REDIS_REPLY_BYTES_MAX)}; [more for streams](redis.md#streams)",
    "transaction": f"{limits.REDIS_QUEUED_COMMANDS_MAX:,} operations",
    "unread replies": f"{limits.REDIS_WRITE_S_MAX:g} s",
    "connections": f"{limits.REDIS_CONNECTIONS_MAX:,}",
    "channels of a connection": f"{limits.REDIS_CHANNELS_MAX:,}",
    "patterns of a connection": f"{limits.REDIS_SUBSCRIPTIONS_MAX}",
}


def table_of(protocol: str) -> str:
    (table,) = (paragraph for paragraph in PAGE.split("\n\n") if paragraph.startswith(f"| {protocol} |"))
    return table


@pytest.mark.parametrize("row", HTTP_LIMITS)
def test_http_limit_matches_the_page(row: str) -> None:
    assert f"| {row} | {HTTP_LIMITS[row]} |" in table_of("HTTP")


@pytest.mark.parametrize("row", REDIS_LIMITS)
def test_redis_limit_matches_the_page(row: str) -> None:
    assert f"| {row} | {REDIS_LIMITS[row]} |" in table_of("Redis")


def test_connections_per_address_match_the_page() -> None:
    http = limits.HTTP_CONNECTIONS_PER_ADDRESS_MAX
    redis = limits.REDIS_CONNECTIONS_PER_ADDRESS_MAX
    assert f"One address may hold {http:,} HTTP and {redis:,} Redis connections" in PAGE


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
