"""The OpenAPI document has exactly the server's routes, the parsers' parameters, and every error.

Its validity is checked against the OpenAPI 3.1 schema bundled with schemathesis.
"""

import json
import re
import sys
from types import SimpleNamespace
from typing import Any, get_type_hints

import jsonschema_rs
import msgspec
import pytest
from schemathesis.specs.openapi.definitions import OPENAPI_31_VALIDATOR

from kvstore.errors import BadRequest, Compacted, KvError, Overloaded, Unavailable, _class_tree
from kvstore.http import openapi, parse
from kvstore.http.answer import ProblemBody
from kvstore.http.routes import ROUTES, Route, by_path

DOCUMENT: dict[str, Any] = json.loads(openapi.encoded())
SCHEMAS = DOCUMENT["components"]["schemas"]
OPERATIONS = [
    pytest.param(operation, id=f"{method} {path}")
    for path, methods in DOCUMENT["paths"].items()
    for method, operation in methods.items()
]


def refs(part: Any) -> set[str]:
    if isinstance(part, dict):
        own = {part["$ref"]} if isinstance(part.get("$ref"), str) else set()
        return own.union(*(refs(each) for each in part.values()))
    return set().union(*(refs(each) for each in part)) if isinstance(part, list) else set()


def schema_of(name: str) -> dict[str, Any]:
    return {"$ref": f"#/components/schemas/{name}", "components": DOCUMENT["components"]}


def test_document_is_valid_openapi_3_1() -> None:
    assert DOCUMENT["openapi"] == "3.1.0"
    OPENAPI_31_VALIDATOR.validate(DOCUMENT)
    with pytest.raises(jsonschema_rs.ValidationError):
        OPENAPI_31_VALIDATOR.validate(DOCUMENT | {"paths": {"/a": {"get": {"responses": 5}}}})


@pytest.mark.parametrize("name", SCHEMAS)
def test_every_schema_is_valid_json_schema(name: str) -> None:
    jsonschema_rs.Draft202012Validator(schema_of(name))


def test_operation_is_defined_with_and_named_after_its_handler() -> None:
    for route in ROUTES:
        if route.path != "/":  # "/" is a second route to the page
            module = sys.modules[route.handler.__module__]
            assert getattr(module, route.handler.__name__.upper()) is route.operation, route


def test_every_reference_resolves() -> None:
    defined = {f"#/components/{kind}/{name}" for kind, parts in DOCUMENT["components"].items() for name in parts}
    defined -= {"#/components/securitySchemes/token"}  # it is used by name, not by $ref
    assert refs(DOCUMENT) == defined
    mapped = re.findall(r'"(#/components/[^"]+)"', json.dumps(DOCUMENT))
    assert set(mapped) <= refs(DOCUMENT)


def test_document_has_exactly_the_servers_routes() -> None:
    documented = {(method.upper(), path) for path, methods in DOCUMENT["paths"].items() for method in methods}
    assert documented == {(method, path) for path, methods in by_path().items() for method in methods}
    assert {(route.method, route.path) for route in ROUTES} <= documented


def test_every_operation_has_one_of_the_tags() -> None:
    used = {tuple(operation["tags"]) for methods in DOCUMENT["paths"].values() for operation in methods.values()}
    assert used == {(tag["name"],) for tag in DOCUMENT["tags"]}


def test_document_avoids_what_breaks_client_generators() -> None:
    """tests/e2e/store/test_generated_clients.py runs the generators themselves."""

    def check(part: Any) -> None:
        if isinstance(part, dict):
            assert "allOf" not in part
            assert "discriminator" not in part or "oneOf" in part
            assert part.get("type") != "array" or "items" in part
            part = [each for name, each in part.items() if name != "if"]
        for each in part if isinstance(part, list) else ():
            check(each)

    check(DOCUMENT)


def test_operation_ids_are_unique() -> None:
    names = [operation["operationId"] for methods in DOCUMENT["paths"].values() for operation in methods.values()]
    assert len(set(names)) == len(names)


@pytest.mark.parametrize("operation", OPERATIONS)
def test_every_operation_has_summary_and_descriptions(operation: dict[str, Any]) -> None:
    assert operation["summary"]
    assert all(parameter["description"] for parameter in operation["parameters"])
    assert all(response.get("description") or response["$ref"] for response in operation["responses"].values())


@pytest.mark.parametrize("route", ROUTES, ids=lambda route: f"{route.method} {route.path}")
def test_path_parameters_are_declared(route: Route) -> None:
    parameters = DOCUMENT["paths"][route.path][route.method.lower()]["parameters"]
    assert [each["name"] for each in parameters if each["in"] == "path"] == re.findall(r"\{(\w+)\}", route.path)


@pytest.mark.parametrize("route", ROUTES, ids=lambda route: f"{route.method} {route.path}")
async def test_documented_query_parameters_match_the_handler(route: Route) -> None:
    """Handlers parse the query first, so here they fail on the unknown parameter before doing anything else."""
    with pytest.raises(BadRequest) as raised:
        await route.handler(None, SimpleNamespace(protocol=None, headers={}), "1", "no_such_parameter=1")  # type: ignore[arg-type]

    known = re.search(r"this route takes: (.*)$", raised.value.detail)
    parameters = DOCUMENT["paths"][route.path][route.method.lower()]["parameters"]
    documented = sorted(each["name"] for each in parameters if each["in"] == "query")
    assert documented == (known[1].split(", ") if known else [])


@pytest.mark.parametrize(
    ("parse_options", "query"),
    [
        (parse.write_options, "level=two"),
        (parse.transaction_options, "level=one"),
        (parse.range_options, "level=all"),
        (parse.range_delete_options, "prefix=&level=one"),
    ],
)
def test_unsupported_level_is_refused(parse_options: Any, query: str) -> None:
    with pytest.raises(BadRequest):
        parse_options(query)


def test_documented_integer_bounds_match_the_parser() -> None:
    options = {parse.put_options: "PUT /v1/kv/{key}", parse.read_options: "GET /v1/kv/{key}"}
    options |= {parse.range_options: "GET /v1/kv"}

    for parser, name in options.items():
        method, path = name.split()
        for parameter in DOCUMENT["paths"][path][method.lower()]["parameters"]:
            schema = parameter["schema"]
            if parameter["in"] == "query" and schema["type"] == "integer":
                level = "&level=one" if parameter["name"] == "max_staleness_ms" else ""

                for good in (schema["minimum"], schema["maximum"]):
                    parser(f"{parameter['name']}={good}{level}")
                for bad in (schema["minimum"] - 1, schema["maximum"] + 1):
                    with pytest.raises(BadRequest):
                        parser(f"{parameter['name']}={bad}{level}")


def test_every_error_class_is_documented() -> None:
    documented = {
        (problem["status"]["const"], code)
        for response in DOCUMENT["components"]["responses"].values()
        if "content" in response
        for problem in [response["content"]["application/problem+json"]["x-properties"]]
        for code in problem["code"]["enum"]
    }

    # No route documents method_not_allowed.
    routed = [cls for cls in _class_tree(KvError) if cls is not KvError and cls.code not in _CODES_WITHOUT_ROUTE]
    assert documented == {(cls.status, cls.code) for cls in routed}


_CODES_WITHOUT_ROUTE = ("method_not_allowed",)

IDEMPOTENCY_TABLE_FULL = Overloaded("without a name it would be taken")
IDEMPOTENCY_TABLE_FULL.names_full = True


@pytest.mark.parametrize(
    "error",
    [
        BadRequest("no", level="one"),
        Overloaded("later"),
        Unavailable("nobody", read=True, missing=("n1",), required=2, acked=1),
        Compacted.at(7, "gone"),
        IDEMPOTENCY_TABLE_FULL,
    ],
    ids=["bad request", "overloaded", "unavailable", "compacted", "names full"],
)
def test_problem_body_matches_its_schema(error: KvError) -> None:
    jsonschema_rs.Draft202012Validator(schema_of("ProblemBody")).validate(error.to_problem())

    optional_fields = {"revision", "names_full"}
    assert set(error.to_problem()) - optional_fields == set(get_type_hints(ProblemBody)) - optional_fields


@pytest.mark.parametrize(
    ("name", "body", "valid"),
    [
        ("WriteBody", b'{"key":"a","revision":1,"version":1,"level":"all","required":1,"acked":1,"outcome":"committed"'
         b',"receipt":null}', True),
        ("LeaseKey", b'{"key_base64":"/w=="}', True),
        ("LeaseKey", b"{}", False),
        ("LeaseKey", b'{"key":"a","key_base64":"YQ=="}', False),
        ("PutStep", b'{"op":"put","key":"a","value_base64":""}', True),
        ("PutStep", b'{"op":"put","key":"a"}', False),
        ("GetStep", b'{"op":"get","key":""}', False),
        ("GrantBody", b'{"ttl_seconds":0.5}', False),
        ("BatchBody", b'{"ops":[{"op":"get","key":"a"}],"session":1,"floor":null}', True),
        ("BatchBody", b'{"ops":[{"op":"get","key":"a"}],"more":1}', False),
    ],
)  # fmt: skip
def test_schemas_accept_valid_and_reject_invalid_bodies(name: str, body: bytes, valid: bool) -> None:
    assert jsonschema_rs.Draft202012Validator(schema_of(name)).is_valid(msgspec.json.decode(body)) is valid
