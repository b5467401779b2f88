"""CloudEvents: data that is not valid JSON is passed on unchanged, and invalid events are refused."""

import json

import pytest

from kvstore.util.cloudevents import NoCloudEvent, from_structured, of_event, to_binary, to_structured

EVENT = {"specversion": "1.0", "id": "1", "source": "/shop", "type": "order"}


def nested(depth: int) -> bytes:
    return b'{"a":' * depth + b"1" + b"}" * depth


def test_nested_json_stays_json_up_to_the_limit() -> None:
    events = [of_event({"type": b"order", "data": nested(depth)}, "5-0", "s") for depth in (900, 901)]
    assert [event.attributes["datacontenttype"] for event in events] == ["application/json", "text/plain"]


@pytest.mark.parametrize(
    "data",
    [b"[" * 100_000, nested(45_000), b"NaN", b"[1e999]", b"no json"],
    ids=["too deep", "too deep to encode", "nan", "infinite", "text"],
)
def test_non_json_data_is_not_labelled_as_json(data: bytes) -> None:
    event = of_event({"type": b"order", "data": data}, "5-0", "s")
    headers, body = to_binary(event)
    assert (headers["Content-Type"], body) == ("text/plain", data)
    assert json.loads(to_structured(event)[1])["data"] == data.decode()

    declared = of_event({"type": b"order", "datacontenttype": b"application/json", "data": data}, "5-0", "s")
    assert "data_base64" in json.loads(to_structured(declared)[1])


def test_lone_surrogate_in_json_data_round_trips() -> None:
    written = json.dumps(EVENT | {"data": {"a": "\ud800"}}).encode()
    event = from_structured(written)
    assert json.loads(event.data) == {"a": "\ud800"}
    assert json.loads(to_structured(event)[1])["data"] == {"a": "\ud800"}


@pytest.mark.parametrize(
    "document",
    [
        json.dumps(EVENT | {"type": "\ud800"}).encode(),
        json.dumps(EVENT | {"data": "\ud800", "datacontenttype": "text/plain"}).encode(),
        json.dumps(EVENT).encode()[:-1] + b', "data": ' + b"[" * 100_000,
        json.dumps(EVENT).encode()[:-1] + b', "data": %b}' % nested(45_000),
        json.dumps(EVENT).encode()[:-1] + b', "data": NaN}',
        b"[]",
    ],
    ids=["surrogate in type", "surrogate in text", "too deep", "too deep to encode", "nan", "not an object"],
)
def test_invalid_cloud_event_is_refused(document: bytes) -> None:
    with pytest.raises(NoCloudEvent):
        from_structured(document)


@pytest.mark.parametrize(
    ("fields", "problem"),
    [({"id": None, "data_base64": "AA=="}, "id is missing"), ({"data_base64": "?"}, "not valid base64")],
    ids=["no id", "invalid base64"],
)
def test_refusal_of_an_event_with_binary_data_names_the_faulty_field(fields: dict[str, object], problem: str) -> None:
    with pytest.raises(NoCloudEvent, match=problem):
        from_structured(json.dumps(EVENT | fields).encode())
