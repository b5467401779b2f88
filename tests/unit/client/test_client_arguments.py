"""Invalid arguments are rejected by name before anything is sent, and unambiguous shorthands work."""

import json
import pickle
from datetime import timedelta

import pytest

from kvstore.client import AsyncClient, Client, Event, Put, parse_endpoints, txn
from kvstore.errors import BadRequest, KvError
from kvstore.model.primitives import ZERO_STAMP
from kvstore.model.results import Record
from tests.support.fakes.scripted_transport import WRITTEN, A, ScriptedTransport, client

RECORD = Record(b"v", create_revision=1, mod_revision=3, version=1, lease=0, stamp=ZERO_STAMP)
EVENT = Event("5-0", revision=1, fields={})
MINUTE = timedelta(minutes=1)

INVALID_CALLS = [
    (lambda kv: kv.publish("s", "text"), TypeError, "'fields' must be a dict, not str. For example"),
    (lambda kv: kv.publish("s", {"n": 1}), TypeError, "field 'n' must be text or bytes, not int"),
    (lambda kv: kv.acknowledge("s", "g", None), TypeError, "'events' must be an event or its id"),
    (lambda kv: kv.revision_at("yesterday"), TypeError, "'at' must be a datetime, not 'yesterday'"),
    (lambda kv: kv.put("k", "v", if_revision=RECORD), TypeError, "'if_revision' must be an int.*its .mod_revision"),
    (lambda kv: kv.delete("k", if_revision=RECORD), TypeError, "'if_revision' must be an int"),
    (lambda kv: kv.batch([Put("k", "v", if_revision=RECORD)]), TypeError, "'if_revision' must be an int"),
    (lambda kv: kv.put("k", "v", if_revision=-1), ValueError, "the revision of an existing key, not -1"),
    (lambda kv: kv.get("k", revision=RECORD), TypeError, "'revision' must be an int"),
    (lambda kv: kv.put("k", "v", ttl=0.5), ValueError, "'ttl' must be between 1 second and 366 days, not 0.5 s"),
    (lambda kv: kv.put("k", "v", ttl="5m"), TypeError, "'ttl' must be a number of seconds or a timedelta, not '5m'"),
    (lambda kv: kv.put("k", "v", lease="mine"), TypeError, "'lease' must be a lease or its id"),
    (lambda kv: kv.put("k", {"a": 1}), TypeError, r"or use put_json\(\)"),
    (lambda kv: kv.put_json("k", {1, 2}), TypeError, "'k' cannot be written as JSON"),
    (lambda kv: kv.put_json("k", float("nan")), ValueError, "'k' cannot be written as JSON"),
    (lambda kv: kv.grant(None), TypeError, "'ttl' must be a number of seconds"),
    (lambda kv: kv.events("s", after="1-0", reverse=True), ValueError, "the earlier events are 'before='"),
    (lambda kv: kv.lock("l", ttl=0).acquire(), ValueError, "'ttl' must be between"),
    (lambda kv: kv.lock("l", once=True).acquire(), TypeError, "'once' must be text"),
    (lambda kv: kv.lock("l", once="today").acquire(), RuntimeError, "must be used in a 'with' block"),
    (lambda kv: kv.get("k", timeout_s="soon"), TypeError, "'timeout_s' must be a number of seconds"),
    (lambda kv: kv.increment("k", 1.5), TypeError, "'by' must be an int, not float"),
    (lambda kv: kv.txn([txn.Put("k", "v")]), ValueError, "steps go into 'then'"),
    (lambda kv: kv.txn(then=Put("k", "v")), ValueError, "import the steps from kvstore.client.txn"),
    (lambda kv: kv.add_group("s", "g", after="start"), ValueError, "'after' must be an event id.*\"0\" for the beginn"),
    (lambda kv: kv.add_group("s", "g", start="5-0"), ValueError, "'start' must be \"0\""),
    (lambda kv: kv.delete(["a", "b"]), TypeError, r"For several keys use batch\(\)"),
    (lambda kv: kv.txn(then=txn.Put("k", "v", kv.lease())), ValueError, "'lease' has not been granted yet"),
    (lambda kv: kv.txn(then=txn.Txn(then=iter([txn.Get("k")]))), TypeError, "not as a generator"),
    (lambda kv: kv.lock("l", once="").acquire(), ValueError, "'once' must not be empty"),
    (lambda kv: kv.backup("store.kvsnap"), TypeError, "'file' must be a binary file, not str"),
    (lambda kv: kv.receipt(None), TypeError, "'receipt_id' must be text"),
]


@pytest.mark.parametrize(("call", "kind", "message"), INVALID_CALLS, ids=[message for _, _, message in INVALID_CALLS])
async def test_invalid_argument_is_named_and_nothing_is_sent(call, kind, message) -> None:
    net = ScriptedTransport(lambda *_: WRITTEN)
    with pytest.raises(kind, match=message):
        await call(client(net))
    assert (net.attempts, net.openings) == ([], 0)


async def test_invalid_ttl_is_still_a_bad_request() -> None:
    with pytest.raises(BadRequest) as raised:
        await client(ScriptedTransport(lambda *_: WRITTEN)).put("k", "v", ttl=0.5)
    assert raised.value.outcome == "not_applied"


async def first_request(call) -> tuple[object, ...]:
    net = ScriptedTransport(lambda *_: WRITTEN)
    try:
        await call(client(net))
    except KvError:  # the scripted response has the wrong shape for most calls
        assert net.attempts

    request = net.attempts[0][1]
    body = json.loads(request.body) if request.body and request.body.startswith(b"{") else request.body
    return request.path, request.query.replace("60.0", "60"), dict(request.headers), body


COMPARISON = txn.value("k") == "v"
STEP = txn.Put("k", "w")


@pytest.mark.parametrize(
    ("shorthand", "explicit"),
    [
        pytest.param(
            lambda kv: kv.put("k", "v", ttl=MINUTE), lambda kv: kv.put("k", "v", ttl=60), id="timedelta as ttl"
        ),
        pytest.param(
            lambda kv: kv.put("k", "v", ttl="60", if_revision="3"),
            lambda kv: kv.put("k", "v", ttl=60, if_revision=3),
            id="numbers as text",
        ),
        pytest.param(
            lambda kv: kv.batch(Put("k", "v", ttl=MINUTE)),
            lambda kv: kv.batch([Put("k", "v", ttl=60.0)]),
            id="batch of one",
        ),
        pytest.param(lambda kv: kv.grant(MINUTE), lambda kv: kv.grant(ttl=60), id="grant with a timedelta"),
        pytest.param(lambda kv: kv.grant(ttl=60), lambda kv: kv.grant(60), id="grant with ttl"),
        pytest.param(lambda kv: kv.lease(ttl=MINUTE).begin(), lambda kv: kv.lease(60).begin(), id="lease with ttl"),
        pytest.param(
            lambda kv: kv.lock("l", ttl=MINUTE).acquire(), lambda kv: kv.lock("l", 60).acquire(), id="lock with ttl"
        ),
        pytest.param(
            lambda kv: kv.elect("e", ttl=MINUTE).campaign(),
            lambda kv: kv.elect("e", b"", 60).campaign(),
            id="election with ttl",
        ),
        pytest.param(lambda kv: kv.keep_alive(7), lambda kv: kv.keep_alive([7]), id="one lease id"),
        pytest.param(
            lambda kv: kv.get("k", timeout_s=MINUTE), lambda kv: kv.get("k", timeout_s=60), id="timedelta as timeout"
        ),
        pytest.param(
            lambda kv: kv.txn(COMPARISON, STEP, STEP),
            lambda kv: kv.txn([COMPARISON], [STEP], [STEP]),
            id="transaction without lists",
        ),
        pytest.param(
            lambda kv: kv.get("k", max_staleness_ms=MINUTE),
            lambda kv: kv.get("k", max_staleness_ms=60_000),
            id="timedelta as staleness",
        ),
        pytest.param(lambda kv: kv.range("a"), lambda kv: kv.range(prefix="a"), id="prefix by position"),
        pytest.param(
            lambda kv: kv.acknowledge("s", "g", EVENT), lambda kv: kv.acknowledge("s", "g", ["5-0"]), id="one event"
        ),
        pytest.param(
            lambda kv: kv.acknowledge("s", "g", "5-0"), lambda kv: kv.acknowledge("s", "g", [EVENT]), id="one event id"
        ),
        pytest.param(
            lambda kv: kv.events("s", after=EVENT, wait_s=MINUTE),
            lambda kv: kv.events("s", after="5-0", wait_s=60),
            id="after an event",
        ),
        pytest.param(
            lambda kv: kv.add_group("s", "g", start="0"),
            lambda kv: kv.add_group("s", "g", after="0"),
            id="start of a group",
        ),
    ],
)
async def test_shorthand_sends_the_same_request_as_explicit_form(shorthand, explicit) -> None:
    assert await first_request(shorthand) == await first_request(explicit)


def test_bare_host_gets_default_port_and_url_does_not() -> None:
    assert parse_endpoints("localhost,[::1],a:1,https://kv.example") == (
        "http://localhost:8480",
        "http://[::1]:8480",
        "http://a:1",
        "https://kv.example",
    )

    for invalid in (8480, [("localhost", 8480)]):
        with pytest.raises(TypeError, match="'endpoints' must be a string or a list of strings"):
            AsyncClient(invalid)

    with pytest.raises(TypeError, match="'tls' must be a Tls, not bool"):
        AsyncClient(A, tls=True)


def test_signature_errors_name_the_called_method() -> None:
    with Client(A, transport=ScriptedTransport(lambda *_: WRITTEN)) as kv:
        with pytest.raises(TypeError, match=r"^Client\.delete_range\(\) takes"):
            kv.delete_range("a")
        with pytest.raises(TypeError, match=r"^Client\.scan\(\) got an unexpected keyword argument 'match'"):
            kv.scan(match="a*")
        with pytest.raises(TypeError, match="cannot be pickled or copied. Create one in each process"):
            pickle.dumps(kv)
