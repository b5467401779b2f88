"""The checker of random requests learns of every write at level ONE, and of no other write."""

import pytest

from kvjepsen.simulator.odd_requests import SOURCES, Draw, HttpRequest
from kvjepsen.simulator.odd_requests.http import post
from kvjepsen.simulator.odd_requests.level_one import writes_at_one

AT_ONE = (b"KV.LEVEL", b"one")
BATCH = post(
    "/v1/batch",
    ops=[
        {"op": "delete", "key": "a"},
        {"op": "put", "key_base64": "Yg==", "value": "v", "level": "one"},
        {"op": "delete", "key": "c", "level": "quorum"},
        {"op": "get", "key": "d"},
        {"op": "put", "key": "without a value"},
    ],
)
PUT = HttpRequest("PUT", "/v1/kv/a", {}, b"v", "PUT /v1/kv/{key}")


@pytest.mark.parametrize(
    ("sent", "writes"),
    [
        pytest.param(PUT, [], id="put"),
        pytest.param(PUT.with_parameter("level", "one"), [(b"a", b"v")], id="put at one"),
        pytest.param(BATCH, [(b"b", b"v")], id="batch"),
        pytest.param(BATCH.with_parameter("level", "one"), [(b"a", None), (b"b", b"v")], id="batch at one"),
        pytest.param([(b"DEL", b"a")], [], id="DEL"),
        pytest.param([AT_ONE, (b"DEL", b"a", b"b")], [(b"a", None), (b"b", None)], id="DEL at one"),
        pytest.param([AT_ONE, (b"SET", b"a", b"v", b"EX", b"5")], [(b"a", b"v")], id="SET at one"),
        pytest.param([AT_ONE, (b"SETEX", b"a", b"5", b"v")], [(b"a", b"v")], id="SETEX at one"),
        pytest.param([(b"SELECT", b"1"), AT_ONE, (b"UNLINK", b"a")], [(b"__db1__:a", None)], id="another database"),
    ],
)
def test_writes_at_one(sent, writes):
    assert writes_at_one(sent) == writes


@pytest.mark.parametrize("source", ["POST /v1/batch", "DELETE /v1/kv/{key}", "DEL", "UNLINK", "SET", "PSETEX"])
def test_odd_requests_are_understood(source):
    requests = [SOURCES[source](Draw(seed, odd_share=0.5)) for seed in range(300)]
    assert [write for each in requests for write in writes_at_one(each)]
