"""Every parameter, header and member of a body that the API describes is given the empty string, as an unset variable
would leave it. The request is refused, or HARMLESS says why it need not be.
"""

import json
import re
from urllib.parse import urlencode

import pytest

from kvstore.http import openapi

DOCUMENT = json.loads(openapi.encoded())
SCHEMAS = DOCUMENT["components"]["schemas"]
OPERATIONS = {
    f"{method.upper()} {path}": operation
    for path, operations in DOCUMENT["paths"].items()
    for method, operation in operations.items()
    if method != "head" and path.startswith("/v1/")
}

# Patterns of "METHOD PATH NAME". The name of a member includes its struct, and stands for its base64 form too.
HARMLESS = {
    r"GET \S+ (prefix|start|end)|.* RangeStep\.(prefix|start)": "the keys are only read",
    r".*/revoke PermissionBody\.(prefix|start|end)": "it must match a grant exactly",
    r".* (PutOp\.value|PutStep\.value|CompareBody\.to)": "a value may be empty",
    r"GET \S+ If-None-Match": "no tag matches, so the value is sent",
    r"GET \S+ Last-Event-ID": "in server-sent events, it means that none was received",
    r".* LoginBody\.\w+": "no user has an empty name or password, so the login fails",
    r".* X-Request-Id": "the node makes one",
}

PASSWORD = "a-long-password"
KEY = {"key": "k"}
RANGE = {"prefix": "p"}
GROUP = {"group": "g"}
STEPS = [
    {"op": "put", "key": "a", "value": "v"},
    {"op": "get", "key": "b"},
    {"op": "delete", "key": "c"},
    {"op": "delete_range", "prefix": "d"},
    {"op": "range", "prefix": "e"},
    {"op": "append", "stream": "s", "fields": {"f": "v"}},
    {"op": "acknowledge", "stream": "t", "group": "g", "ids": ["1-0"]},
    {"op": "txn"},
]
# What a route needs to get past its checks, by the pattern of the route.
QUERIES = {
    r"DELETE /v1/(kv|keys)|GET /v1/watch": RANGE,
    r"DELETE .*/groups": GROUP,
    r"GET /v1/revision": {"at_ms": 1},
}
BODIES = {
    r".*/batch": {"ops": [{"op": "put", "key": "a", "value": "v"}, {"op": "get", **KEY}, {"op": "delete", **KEY}]},
    r".*/txn": {"compare": [{**KEY, "target": "value", "to": "v"}], "then": STEPS},
    r".*/restore": {"parts": [{**KEY, "type": "string", "value": ["v"]}]},
    r".*/compact": {"revision": 1},
    r"(POST|PUT) .*/groups": GROUP,
    r".*/consume": {**GROUP, "consumer": "c", "ids": ["1-0"]},
    r".*/acknowledge": {**GROUP, "ids": ["1-0"]},
    r"POST /v1/streams/{stream}": {"fields": {"f": "v"}},
    r"POST /v1/leases": {"ttl_seconds": 60},
    r"POST /v1/leases/keepalive": {"ids": [1]},
    r"POST .*/members": {"name": "n9", "peer": "127.0.0.1:1"},
    r"PUT /v1/settings/.*": {"value": 1_000},
    r"POST .*/(leader|roles)": {"name": "n1"},
    r".*/(enable|password)": {"password": PASSWORD},
    r".*/token": {"user": "u", "password": PASSWORD},
    r"POST .*/users": {"name": "u", "password": PASSWORD},
    r"POST .*/users/.*": {"role": "r"},
    r"POST .*/roles/.*": {"verbs": ["read"], **RANGE},
}
ARGUMENTS = {"kv": "k", "receipts": "n1.1f.7", "leases": "1", "sessions": "1", "settings": "leases_max"}
SELECTORS = {"key", "prefix", "start", "end"}  # they exclude each other


def lookup(table, text):
    return next((value for pattern, value in table.items() if re.fullmatch(pattern, text)), {})


def with_empty(members, name):
    """`members` with an empty `name`, and without those that cannot be combined with it."""
    plain = name.removesuffix("_base64")
    rivals = SELECTORS if plain in SELECTORS else {plain}
    return {other: value for other, value in members.items() if other not in rivals} | {name: ""}


def emptied_bodies(schema, sample):
    """For each member that `schema` describes in `sample`, at any depth: its name, and a copy in which it is empty."""
    if isinstance(sample, list):
        for index, item in enumerate(sample):
            for name, emptied in emptied_bodies(schema.get("items", {}), item):
                yield name, [*sample[:index], emptied, *sample[index + 1 :]]
        if schema.get("items", {}).get("type") == "string":
            yield "an item", [""]
    if not isinstance(sample, dict):
        return

    if "discriminator" in schema:
        schema = {"$ref": schema["discriminator"]["mapping"][sample["op"]]}
    struct = schema.get("$ref", "").rpartition("/")[2]
    for member, member_schema in SCHEMAS.get(struct, {}).get("properties", {}).items():
        yield f"{struct}.{member.removesuffix('_base64')}", with_empty(sample, member)
        for name, emptied in emptied_bodies(member_schema, sample.get(member)):
            yield name, sample | {member: emptied}


@pytest.mark.parametrize("route", OPERATIONS)
async def test_empty_string_is_refused_unless_it_is_harmless(node, route):
    method, template = route.split()
    operation = OPERATIONS[route]
    body_schema = operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema")
    valid = {
        "argument": ARGUMENTS.get(template.split("/")[2], "x"),
        "query": lookup(QUERIES, route),
        "headers": [],
        "body": lookup(BODIES, route) if body_schema else None,
    }

    async def status_of(argument, query, headers, body):
        target = re.sub(r"{\w+}", argument, template) + "?" + urlencode(query)
        encoded = None if body is None else json.dumps(body).encode()
        reply = await node.request(method.replace("GET", "HEAD"), target, *headers, body=encoded)  # a watch ends, too
        if template == "/v1/batch" and reply.status == 200:  # its operations are refused one by one
            return next((400 for result in reply.json["results"] if result.get("status") == 400), 200)
        return reply.status

    await node.request("PUT", "/v1/kv/k", body=b"v")  # for If-Match

    changes = [(name, {"body": body}) for name, body in emptied_bodies(body_schema, valid["body"])]
    for parameter in operation["parameters"]:
        name = parameter["name"]
        by_place = {
            "path": {"argument": ""},
            "query": {"query": with_empty(valid["query"], name)},
            "header": {"headers": [f"{name}: "]},
        }
        changes.append((name, by_place[parameter["in"]]))

    accepted = []
    for name, change in changes:
        if not lookup(HARMLESS, f"{route} {name}") and (status := await status_of(**valid | change)) not in (400, 412):
            accepted.append((name, status))

    assert accepted == []
    assert await status_of(**valid) != 400, "the route needs a row in QUERIES or BODIES"


@pytest.mark.parametrize("path", ["/v1/kv", "/v1/keys"])
async def test_advice_for_deleting_all_keys_works(node, path):
    for key in ("%00", "a", "%FF"):
        await node.request("PUT", f"/v1/kv/{key}", body=b"v")

    refused = await node.request("DELETE", f"{path}?prefix=")
    (query,) = re.findall(r"start=\S+", refused.json["detail"])

    assert (await node.request("DELETE", f"{path}?{query}")).json["deleted"] == 3
