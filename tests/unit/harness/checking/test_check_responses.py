"""The checker of responses accepts what the store had, and nothing else."""

import json
from base64 import b64encode

import pytest

from kvjepsen.checking.responses import Exchange, ResponseChecker

CHANGES = [(1, b"a", b"1"), (2, b"b", b"2"), (3, b"c", b"3"), (4, b"b", b"4")]
SENT_AT_ONE = [(b"a", b"5"), (b"c", None)]


def encoded(text):
    return b64encode(text.encode()).decode()


def read(target, value, sent_at_one=SENT_AT_ONE):
    status, body = (404, b"") if value is None else (200, value)
    return Exchange("GET /v1/kv/{key}", f"/v1/kv/{target}", {}, b"", status, {"KV-Revision": "4"}, body, sent_at_one)


def page(query, rows, *, count=3, revision=4, cursor=None):
    """`rows` is like "a1 b4": keys and values. Values above 4 are shown as pending."""
    records = [
        {"key": key, "value_base64": encoded(value), "mod_revision": 0 if value > "4" else int(value)}
        for key, value in rows.split()
    ]
    body = {"revision": revision, "count": count, "cursor": cursor, "records": records}
    return Exchange("GET /v1/kv", f"/v1/kv?{query}", {}, b"", 200, {}, json.dumps(body).encode(), SENT_AT_ONE)


def etcd_range(rows, *, count=3, more=False, **options):
    sent = {"key": encoded("a"), "range_end": encoded("z"), **options}
    kvs = [{"key": encoded(key), "value": encoded(value)} for key, value in rows.split()]
    body = {"header": {"revision": "5"}, "kvs": kvs, "count": str(count), "more": more}
    return Exchange("POST /v3/kv/range", "", {}, json.dumps(sent).encode(), 200, {}, json.dumps(body).encode())


RIGHT_AND_WRONG = {
    "pending put": (read("a?level=one", b"5"), read("a", b"5")),
    "put that the node was not sent": (read("a?level=one", b"1", []), read("a?level=one", b"5", [])),
    "pending delete": (read("c?level=one", None), read("b?level=one", None)),
    "old value at one": (read("b?level=one", b"4"), read("b?level=one", b"2")),
    "invented value in a range": (page("level=one", "a5 b4"), page("level=one", "a6 b4")),
    "missing key at one": (page("level=one", "a1 b4"), page("level=one", "a1 c3")),
    "count": (page("count_only=true", ""), page("count_only=true", "", count=2)),
    "key skipped between pages": (page("cursor=next", "b2 c3"), page("cursor=next", "c3")),
    "page of a later revision": (page("cursor=next", "b2 c3"), page("cursor=next", "b4 c3")),
    "etcd: missing key": (etcd_range("a1 b4 c3"), etcd_range("a1 c3")),
    "etcd: limit": (etcd_range("a1", limit=1, more=True), etcd_range("a1", limit=1)),
    "etcd: order": (etcd_range("a1 c3 b4", sort_target=3), etcd_range("a1 b4 c3", sort_target=3)),
    "etcd: filter": (etcd_range("a1 c3", max_mod_revision=4), etcd_range("a1", max_mod_revision=4)),
}


@pytest.mark.parametrize(("right", "wrong"), RIGHT_AND_WRONG.values(), ids=RIGHT_AND_WRONG)
def test_only_the_right_response_passes(right, wrong):
    checker = ResponseChecker(CHANGES)
    assert checker.contradiction(page("limit=1", "a1", revision=3, cursor="next")) is None
    assert checker.contradiction(right) is None
    assert "but the store had" in checker.contradiction(wrong)
