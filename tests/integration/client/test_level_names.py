"""A level may be named in any letter case, in every protocol and tool."""

import json

import msgpack
import pytest
import redis

from kvcli import main
from kvjepsen.records import Line, Pairing
from kvstore.availability import level_availability
from kvstore.client import Get, Put
from kvstore.client._http.pool import HttpTransport
from kvstore.client.transport import Request
from kvstore.errors import BadRequest
from tests.support.steady import PATIENCE_S


@pytest.mark.parametrize("batching", [False, True])
@pytest.mark.parametrize("level", ["ONE", "Quorum", "ALL"])
def test_client(kv_store, level, batching):
    client = kv_store.client(timeout_s=PATIENCE_S, batching=batching)
    assert client.put("k", "v", level=level).level == level.lower()
    assert client.get_text("k", level=level) == "v"
    assert client.batch([Put("k", "w", level)])[0].level == level.lower()
    assert client.batch([Get("k", level)])[0].value == b"w"
    assert client.delete("k", level=level).level == level.lower()


def test_ranges_mirrors_and_transactions(kv_store):
    client = kv_store.client(timeout_s=PATIENCE_S)
    client.put("a/k", "v")
    assert [key for key, _ in client.scan("a/", level="ONE")] == [b"a/k"]
    with client.mirror("a/", level="ONE") as mirror:
        assert len(mirror) == 1
    assert client.txn(level="ALL").succeeded

    with pytest.raises(BadRequest, match="a transaction takes level quorum or all") as refused:
        client.txn(level="ONE")
    assert refused.value.level == "one"


@pytest.mark.parametrize(
    ("form", "encode"),
    [
        pytest.param("json", lambda body: json.dumps(body).encode(), id="json"),
        pytest.param("msgpack", msgpack.packb, id="msgpack"),
    ],
)
async def test_body_of_a_batch(kv_store, form, encode):
    key = "k" if form == "json" else b"k"
    body = encode({"ops": [{"op": "delete", "key": key, "level": "One"}]})
    request = Request("POST", "/v1/batch", "", {"Content-Type": f"application/{form}"}, body, write=True)
    transport = HttpTransport()
    reply = await transport.send(kv_store.endpoint, request, total_s=PATIENCE_S, idle_s=PATIENCE_S)
    await transport.close()
    assert json.loads(reply.body)["results"][0]["level"] == "one"


def test_redis(kv_store):
    with redis.Redis.from_url(kv_store.redis_url, single_connection_client=True) as connection:
        connection.execute_command("KV.LEVEL", "ALL")
        assert connection.execute_command("KV.LEVEL") == [b"all", b"all"]


def test_kv_and_its_shell(kv_store, monkeypatch, capfd, tmp_path):
    monkeypatch.setenv("KV_ENDPOINTS", kv_store.endpoint)
    assert main.run(["put", "k", "v", "--level", "ALL", "-o", "json"]) == 0
    assert json.loads(capfd.readouterr().out)["level"] == "all"

    assert main.run(["get", "k", "--level", "One", "--max-staleness-ms", "0"]) == 0
    assert capfd.readouterr().out == "v"

    script = tmp_path / "script"
    script.write_text(".level ALL\nput k w -o json\n")
    with script.open() as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        assert main.run(["shell"]) == 0
    assert json.loads(capfd.readouterr().out)["level"] == "all"


def test_history_and_formulas():
    pairing = Pairing()
    pairing.add(Line(i=0, t_ns=0, process=1, type="invoke", f="read", key="k", level="ONE"))
    assert pairing.history.operations[0].level == "one"
    assert level_availability("ALL", n=3, p=0.5) == 0.125
