"""The API described by its own route table: as OpenAPI, as a page, as a table in the documentation."""

import base64
import hashlib
import inspect
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from html import escape
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import msgspec

import kvstore
from kvstore.http.answer import PROBLEM, LineBody, ProblemBody
from kvstore.http.operations import (
    ANY_ERRORS,
    CLOSED_ERRORS,
    REQUEST_ID,
    RETRY_AFTER,
    STAMP,
    WWW_AUTHENTICATE,
    Header,
    Operation,
    Response,
    Shape,
    ref,
)
from kvstore.http.parse import Parameter
from kvstore.http.routes import ROUTES, Route, by_path
from kvstore.http.schemas import for_generators, schemas_of
from kvstore.http.watch import DeletedBody, PutBody

# -- `/openapi.json`: the route table as an OpenAPI 3.1 document, from which tools generate clients, pages and tests.
#
# Everything is derived: paths and methods from the table, the rest from the `Operation` above each handler.

VERSION: Final = "3.1.0"

_DESCRIPTION: Final = (
    "Raw bytes in, raw bytes out; JSON where there is structure, application/msgpack where Accept asks for it. Any "
    "node takes any request. An unknown parameter is refused. docs/reference/http-api.md says what the levels "
    "promise, and what an error's outcome means."
)
# The structs of streamed responses. Only hand-written schemas refer to them, so `_structs` would not find them.
_IN_STREAMS: Final = (PutBody, DeletedBody, LineBody)
# The statuses of errors that can occur before the request is parsed, when it is not yet known to be a read.
_BEFORE_ROUTING: Final = frozenset(error.status for error in ANY_ERRORS)


class _Tag(NamedTuple):
    """A group of operations. A route belongs to the first tag that has a prefix of its path."""

    name: str
    description: str
    paths: tuple[str, ...]


_TAGS: Final = (
    _Tag("keys", "Values, ranges, transactions and watches.", ("/v1/kv", "/v1/batch", "/v1/txn", "/v1/watch")),
    _Tag("retries", "The outcome of a write, and its safe repetition.", ("/v1/receipts", "/v1/sessions")),
    _Tag("leases", "Keys that expire.", ("/v1/leases",)),
    _Tag("history", "Earlier revisions.", ("/v1/revision", "/v1/compact")),
    _Tag("keyspace", "Keys of all types.", ("/v1/keys", "/v1/dump", "/v1/restore", "/v1/usage", "/v1/jobs")),
    _Tag("streams", "Events and consumer groups.", ("/v1/streams",)),
    _Tag("auth", "Users, roles and tokens.", ("/v1/auth",)),
    _Tag(
        "cluster", "Members, settings, backups and odds.", ("/v1/cluster", "/v1/settings", "/v1/snapshot", "/v1/odds")
    ),
    _Tag("node", "Health, metrics and pages of one node.", ("/",)),
)


@cache
def encoded() -> bytes:
    """The document, built on first use."""
    return msgspec.json.encode(document(by_path()))


def document(table: dict[str, dict[str, Route]]) -> dict[str, Any]:
    """The document of all routes: path to method to route."""
    routes = [route for methods in table.values() for route in methods.values()]
    return {
        "openapi": VERSION,
        "info": {"title": "kvstore", "version": kvstore.__version__, "description": _DESCRIPTION},
        "tags": [{"name": tag.name, "description": tag.description} for tag in _TAGS],
        "paths": {
            path: {method.lower(): _operation(route) for method, route in methods.items()}
            for path, methods in table.items()
        },
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "description": "While auth is enabled."}},
            "schemas": schemas_of(_structs(routes)),
            "responses": {problem.name: problem.response for route in routes for problem in _problems(route).values()},
            "headers": {
                _header_name(header): {
                    "description": header.description,
                    "required": header.always,
                    "schema": header.schema,
                }
                for header in _response_headers(routes)
            },
        },
    }


# -- one operation


def _operation(route: Route) -> dict[str, Any]:
    operation = route.operation
    is_head = route.method == "HEAD"
    docstring = inspect.getdoc(route.handler) or ""
    summary, _, description = docstring.replace("\n", " ").partition(". ")  # the first sentence, and the rest

    parameters = [_parameter(operation.path_parameter, "path")] if operation.path_parameter else []
    parameters += [_parameter(parameter, "query") for parameter in operation.query.parameters]
    parameters += [_request_header(header) for header in (*operation.headers, REQUEST_ID)]

    responses = {str(status): _answer(spec, head=is_head) for status, spec in operation.answers.items()}
    for status, problem in _problems(route).items():
        responses[str(status)] = {"$ref": f"#/components/responses/{problem.name}"}

    result: dict[str, Any] = {
        "operationId": f"head_{route.handler.__name__}" if is_head else route.handler.__name__,
        "tags": [next(tag.name for tag in _TAGS if route.path.startswith(tag.paths))],
        "summary": summary.rstrip(".") + (": headers only" if is_head else ""),
        "parameters": parameters,
        "responses": responses,
        "x-permission": route.permission.description,
        # While auth is disabled no credentials are needed. In OpenAPI, `{}` is that alternative.
        "security": [] if route.permission.of == "open" else [{"token": []}, {}],
    }
    if description:
        result["description"] = description
    if operation.body is not None:
        result["requestBody"] = {
            "content": _content(operation.body),
            "required": any(map(_is_body_required, operation.body.values())),
        }
    return result


def _parameter(parameter: Parameter, place: str) -> dict[str, Any]:
    return {
        "name": parameter.name,
        "in": place,
        "description": parameter.description,
        "required": place == "path",
        "schema": for_generators(parameter.schema),
    }


def _request_header(header: Header) -> dict[str, Any]:
    return {"name": header.name, "in": "header", "description": header.description, "schema": header.schema}


def _header_name(header: Header) -> str:
    """The name of a header's component. A header that is required in some responses and optional in others has two."""
    return header.name if header.always else f"{header.name}.if-any"


def _headers(headers: Iterable[Header]) -> dict[str, Any]:
    return {header.name: {"$ref": f"#/components/headers/{_header_name(header)}"} for header in headers}


def _response_headers(routes: Iterable[Route]) -> Iterator[Header]:
    """The headers of all responses."""
    yield from (REQUEST_ID, STAMP, RETRY_AFTER, WWW_AUTHENTICATE)
    for route in routes:
        for spec in route.operation.answers.values():
            yield from spec.headers


def _is_body_required(shape: Shape) -> bool:
    """Whether the body is required: an empty one is read as a struct without members."""
    if isinstance(shape, dict):  # a plain schema, such as that of a raw value
        return False
    return any(field.required for field in msgspec.structs.fields(shape))


def _content(content: Any) -> dict[str, Any]:
    return {media: {"schema": _schema(shape)} for media, shape in content.items()}


def _schema(shape: Shape) -> dict[str, Any]:
    return for_generators(shape) if isinstance(shape, dict) else ref(shape)


def _answer(spec: Response, *, head: bool) -> dict[str, Any]:
    result = {"description": spec.description, "headers": _headers((*spec.headers, REQUEST_ID))}
    return result if head else result | {"content": _content(spec.content)}


class _Problem(NamedTuple):
    """An error response, and the name that equal ones share, such as "404.key_not_found.levelled.read"."""

    name: str
    response: dict[str, Any]


def _problems(route: Route) -> dict[int, _Problem]:
    """For each error status of `route`, a response that lists its codes."""
    codes: dict[int, set[str]] = {}
    auth_errors = CLOSED_ERRORS if route.permission.of != "open" else ()
    for error in (*ANY_ERRORS, *auth_errors, *route.operation.errors):
        codes.setdefault(error.status, set()).add(error.code)
    return {status: _problem(status, sorted(codes[status]), route) for status in sorted(codes)}


def _problem(status: int, codes: list[str], route: Route) -> _Problem:
    headers = [REQUEST_ID]
    if route.takes_level:
        headers.append(STAMP)
    if status in (429, 503):
        headers.append(RETRY_AFTER)
    if status == 401:
        headers.append(WWW_AUTHENTICATE)
    response = {"description": f"{HTTPStatus(status).phrase}: {', '.join(codes)}", "headers": _headers(headers)}

    is_read = route.read and status not in _BEFORE_ROUTING
    is_head = route.method == "HEAD"
    if not is_head:
        # Client generators need one plain type for all errors, so the narrower schema is in an extension.
        properties: dict[str, Any] = {"status": {"const": status}, "code": {"enum": codes}}
        if is_read:
            properties["outcome"] = {"type": "null"}
        response["content"] = {PROBLEM: {"schema": ref(ProblemBody), "x-properties": properties}}

    traits = {"levelled": route.takes_level, "read": is_read, "head": is_head}
    suffixes = [trait for trait, applies in traits.items() if applies]
    return _Problem(".".join([str(status), *codes, *suffixes]), response)


# -- schemas


def _structs(routes: Iterable[Route]) -> list[type[msgspec.Struct]]:
    """The structs that the routes name, each once."""
    structs: list[type[msgspec.Struct]] = [ProblemBody, *_IN_STREAMS]
    for route in routes:
        request_content = route.operation.body or {}
        response_contents = [spec.content for spec in route.operation.answers.values()]
        for content in (request_content, *response_contents):
            structs += [shape for shape in content.values() if not isinstance(shape, dict)]
    return list(dict.fromkeys(structs))


# `/docs`: the same document as a page for people. It loads nothing from elsewhere and runs no script.

_REF: Final = "#/components/schemas/"

_STYLE: Final = """
:root { color-scheme: light dark; --line: #8885; --soft: #8882; --read: #067a55; --write: #a04800; --remove: #b02a2a; }
body { font: 16px/1.5 system-ui, sans-serif; margin: 0 auto; max-width: 62rem; padding: 1rem; }
code, .path { font-family: ui-monospace, monospace; font-size: .92em; overflow-wrap: anywhere; }
h2 { border-bottom: 1px solid var(--line); margin-top: 2.5rem; }
details { border: 1px solid var(--line); border-radius: .4rem; margin: .5rem 0; }
summary { cursor: pointer; padding: .5rem .75rem; }
summary .path { font-weight: 600; }
details > div { padding: 0 .75rem .5rem; }
.method { border-radius: .25rem; color: #fff; display: inline-block; font: 700 .75rem/1.6 ui-monospace, monospace;
  margin-right: .5rem; min-width: 4.2rem; text-align: center; }
.get { background: var(--read); } .put, .post { background: var(--write); } .delete { background: var(--remove); }
.scroll { overflow-x: auto; }
table { border-collapse: collapse; width: 100%; }
th, td { border-top: 1px solid var(--soft); padding: .25rem .75rem .25rem 0; text-align: left; vertical-align: top; }
th { font-weight: 600; }
.faint { opacity: .75; }
"""

_STYLE_HASH: Final = base64.b64encode(hashlib.sha256(_STYLE.encode()).digest()).decode()
# The content security policy allows nothing but displaying the page.
_POLICY: Final = f"default-src 'none'; style-src 'sha256-{_STYLE_HASH}'; base-uri 'none'; form-action 'none'"


@cache
def reference_page() -> bytes:
    """The page, built on first use."""
    return page(document(by_path())).encode()


def page(document: Mapping[str, Any]) -> str:
    """The page of an OpenAPI `document`."""
    info = document["info"]
    operations = [_tag_html(document, tag) for tag in document["tags"]]
    schemas = [_shape_html(name, schema) for name, schema in sorted(document["components"]["schemas"].items())]
    title = f"{escape(info['title'])} {escape(info['version'])}"
    return (
        f'<!doctype html>\n<html lang="en"><head><meta charset="utf-8"><title>{title}: HTTP API</title>'
        f'<meta http-equiv="Content-Security-Policy" content="{_POLICY}">'
        f'<meta name="viewport" content="width=device-width, initial-scale=1"><style>{_STYLE}</style></head><body>'
        f"<h1>{title}: HTTP API</h1><p>{escape(info['description'])}</p>"
        '<p>For programs: <a href="/openapi.json">openapi.json</a>. HEAD goes wherever GET goes.</p>'
        f"<main>{''.join(operations)}<h2>Shapes</h2>{''.join(schemas)}</main></body></html>\n"
    )


def _tag_html(document: Mapping[str, Any], tag: Mapping[str, str]) -> str:
    operations = [
        _operation_html(document, path, method, spec)
        for path, methods in document["paths"].items()
        for method, spec in methods.items()
        if tag["name"] in spec["tags"] and method != "head"  # HEAD is GET without the body
    ]
    return f"<h2>{escape(tag['name'].capitalize())}</h2><p>{escape(tag['description'])}</p>{''.join(operations)}"


def _operation_html(document: Mapping[str, Any], path: str, method: str, spec: Mapping[str, Any]) -> str:
    parts = [f"<p>{escape(spec['description'])}</p>"] if "description" in spec else []
    if spec["parameters"]:
        rows = [
            (_code(param["name"]), escape(param["in"]), _type(param["schema"]), escape(param["description"]))
            for param in spec["parameters"]
        ]
        parts.append(_table(("parameter", "in", "values", ""), rows))
    if "requestBody" in spec:
        bodies = _bodies(spec["requestBody"]).items()
        parts.append(_table(("body", "shape"), [(_code(media), _type(body["schema"])) for media, body in bodies]))
    answers = [_answer_cells(document, status, answer) for status, answer in spec["responses"].items()]
    parts.append(_table(("answer", "", "body"), answers))

    return (
        f'<details id="{escape(spec["operationId"])}"><summary><span class="method {method}">{method.upper()}</span>'
        f'<span class="path">{escape(path)}</span> <span class="faint">{escape(spec["summary"])}</span></summary>'
        f"<div>{''.join(parts)}</div></details>"
    )


def _answer_cells(document: Mapping[str, Any], status: str, answer: Mapping[str, Any]) -> tuple[str, str, str]:
    """The row of a response: its status, its description, and its media types, grouped by their shape."""
    if "$ref" in answer:
        _, _, name = answer["$ref"].rpartition("/")
        answer = document["components"]["responses"][name]
    by_shape: dict[str, list[str]] = {}
    for media, body in _bodies(answer).items():
        by_shape.setdefault(_type(body["schema"]), []).append(_code(media))
    bodies = "<br>".join(f"{', '.join(media_types)}: {shape}" for shape, media_types in by_shape.items())
    return _code(status), escape(answer["description"]), bodies


def _bodies(spec: Mapping[str, Any]) -> Mapping[str, Any]:
    result: Mapping[str, Any] = spec.get("content", {})
    return result


def _code(text: object) -> str:
    return f"<code>{escape(str(text))}</code>"


def _shape_html(name: str, schema: Mapping[str, Any]) -> str:
    parts = [f"<p>{escape(schema.get('description', ''))}</p>"]
    if "properties" in schema:
        required = schema.get("required", ())
        rows = [
            (_code(member), _type(member_schema), "" if member in required else "may be left out")
            for member, member_schema in schema["properties"].items()
        ]
        parts.append(_table(("member", "values", ""), rows))
    else:
        parts.append(f"<p>{_type(schema)}</p>")
    return (
        f'<details id="shape-{escape(name)}"><summary><span class="path">{escape(name)}</span></summary>'
        f"<div>{''.join(parts)}</div></details>"
    )


def _table(heads: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    """A table of cells that are markup already."""
    head = "".join(f"<th>{title}</th>" for title in heads)
    body = ""
    for row in rows:
        cells = "".join(f"<td>{cell}</td>" for cell in row)
        body += f"<tr>{cells}</tr>"
    return f'<div class="scroll"><table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>'


def _type(schema: Mapping[str, Any]) -> str:
    """A short description of a schema, as markup."""
    match schema:
        case {"$ref": str(ref)}:
            name = escape(ref.removeprefix(_REF))
            return f'<a href="#shape-{name}">{name}</a>'
        case {"anyOf": [*alternatives]} | {"oneOf": [*alternatives]}:
            return " or ".join(map(_type, alternatives))
        case {"enum": [*values]}:
            return " or ".join(map(_code, values)) + _default(schema)
        case {"const": value}:
            return _code(value)
        case {"type": "array"}:
            return f"a list of {_type(schema['items'])}" if schema.get("items") else "a list"
        case {"contentSchema": line_schema}:
            return f"lines, each {_type(line_schema)}"

    type_name = schema.get("type", "anything")
    words = [_TYPE_WORDS.get(type_name, escape(type_name))]
    low = schema.get("minimum")
    high = schema.get("maximum")
    if low is not None and high is not None:
        words.append(f"{low:,} to {high:,}")
    if "maxLength" in schema:
        words.append(f"at most {schema['maxLength']:,} characters")
    if schema.get("contentEncoding") == "base64":
        words.append("base64")
    if examples := schema.get("examples"):
        words.append(f"like {_code(examples[0])}")
    return ", ".join(words) + _default(schema)


_TYPE_WORDS: Final = {
    "integer": "a whole number",
    "number": "a number",
    "string": "text",
    "boolean": "<code>true</code> or <code>false</code>",
    "object": "an object",
    "null": "<code>null</code>",
}


def _default(schema: Mapping[str, Any]) -> str:
    return f"; {_code(schema['default'])} if not given" if "default" in schema else ""


# The table of all calls in docs/reference/http-api.md, made from the route table; `python -m kvstore.http` puts it
# there.

# Most writes take all of these, so the page lists them once, above the table.
_WRITE_HEADERS: Final = frozenset({"`KV-Stamp`", "`KV-Pending`", "`Idempotency-Key`", "`KV-Session`"})

BEGIN: Final = "<!-- Made from the route table by `make generate`; do not edit. -->\n"
END: Final = "<!-- End of what is made. -->\n"

_HEAD: Final = "| call | meaning | takes | needs |\n|---|---|---|---|\n"


def table() -> str:
    """The table in Markdown, with a row for each route except those of HEAD."""
    text = _HEAD
    for route in ROUTES:
        if route.method != "HEAD":
            cells = " | ".join(map(_escaped, _row(route)))
            text += f"| {cells} |\n"
    return text


def with_current_table(page: str) -> str:
    """The page with the present table between its two marker comments. Raises ValueError if they are missing."""
    before, began, rest = page.partition(BEGIN)
    _, ended, after = rest.partition(END)
    if not began or not ended:
        raise ValueError("the page has no place for the table")
    return f"{before}{BEGIN}\n{table()}\n{END}{after}"


def _row(route: Route) -> tuple[str, str, str, str]:
    description = inspect.getdoc(route.handler) or ""
    return (
        f"`{route.method} {route.path}`",
        description.replace("\n", " ").rstrip("."),
        ", ".join(_inputs(route.operation)),
        route.permission.description,
    )


def _inputs(operation: Operation) -> list[str]:
    """What a route takes: its query parameters, headers and body."""
    # The page names `timeout_ms` once, above the table.
    query = [f"`{parameter.name}`" for parameter in operation.query.parameters if parameter.name != "timeout_ms"]
    headers = [f"`{header.name}`" for header in operation.headers]
    if _WRITE_HEADERS.issubset(headers):
        headers = [*(name for name in headers if name not in _WRITE_HEADERS), "write headers"]

    shapes = (operation.body or {}).values()
    bodies = [_body_members(shape) for shape in shapes if not isinstance(shape, dict)]
    return [*query, *headers, *dict.fromkeys(bodies)]  # the bodies in JSON and in msgpack are listed once


def _body_members(struct: type[msgspec.Struct]) -> str:
    members = ", ".join(field.encode_name for field in msgspec.structs.fields(struct))
    return f"body `{{{members}}}`"


def _escaped(text: str) -> str:
    return text.replace("|", "\\|")
