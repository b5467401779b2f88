"""The web page, and the routes that only it uses: reports and odds."""

import asyncio
import hashlib
import importlib
import re
from functools import cache, lru_cache
from importlib import resources
from importlib.resources.abc import Traversable
from typing import Final, NamedTuple

import msgspec
from aiohttp import hdrs

from kvstore import limits
from kvstore.errors import BadRequest, RouteNotFound
from kvstore.http import parse
from kvstore.http.answer import JSON, Answer, content_type
from kvstore.http.operations import BYTES, TEXT, Header, Operation, Response
from kvstore.http.parse import Given, Opaque, Parameter, Query
from kvstore.http.report_files import TYPES, ReportBody
from kvstore.http.request import Request, Services

# `/ui`: the web page. Its files are read from the package once, so no request path touches the disk.
#
# The page may load and request only what this node serves, and evaluates no text as code (docs/guides/ui.md). The one
# exception is the frame that shows reports: it has an origin of its own, and may make no requests.

INDEX: Final = "index.html"
FRAME: Final = "frame.html"

_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
    "txt": "text/plain; charset=utf-8",
}
PAGE_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
    "frame-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)
FRAME_POLICY: Final = (
    "sandbox allow-scripts; default-src 'none'; script-src 'self' 'unsafe-inline'; style-src 'unsafe-inline'; "
    "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'self'"
)
_COMMON: Final = (
    b"X-Content-Type-Options: nosniff\r\nReferrer-Policy: no-referrer\r\nCross-Origin-Opener-Policy: same-origin\r\n"
)


class File(NamedTuple):
    """One file as it is sent: `tag` in quotes, the header lines, the bytes."""

    tag: str
    headers: bytes
    body: bytes


class _FileAnswer(Answer):
    """Revalidated on every use (304 if unchanged), so that an upgrade shows at once."""

    __slots__ = ()

    CACHING = b"Cache-Control: no-cache\r\n"


@cache
def files() -> dict[str, File]:
    """By path below `/ui/`. Raises RuntimeError for a file that does not belong there."""
    loaded: dict[str, File] = {}
    _read(resources.files("kvstore") / "ui", "", loaded)
    return loaded


def _read(folder: Traversable, prefix: str, loaded: dict[str, File]) -> None:
    for each in sorted(folder.iterdir(), key=lambda one: one.name):
        if each.is_dir():
            _read(each, f"{prefix}{each.name}/", loaded)
            continue
        kind = _TYPES.get(each.name.rpartition(".")[2])
        body = each.read_bytes()
        if kind is None or len(body) > limits.UI_FILE_BYTES_MAX:
            raise RuntimeError(f"kvstore/ui/{prefix}{each.name} is not a file of the web page")
        name = prefix + each.name
        tag = f'"{hashlib.sha256(body).hexdigest()[:32]}"'
        policy = FRAME_POLICY if name == FRAME else PAGE_POLICY
        headers = b"%bETag: %b\r\nContent-Security-Policy: %b\r\n%b" % (
            content_type(kind),
            tag.encode(),
            policy.encode(),
            _COMMON,
        )
        loaded[name] = File(tag, headers, body)


_TAG_HEADER: Final = Header("ETag", "The entity tag of the file's content.", TEXT, True)
_POLICY_HEADER: Final = Header("Content-Security-Policy", "The content security policy of the file.", TEXT, True)
_KNOWN_TAGS: Final = Header("If-None-Match", "Entity tags that the client has cached.", TEXT)
_UNCHANGED: Final = Response("The file has not changed.", {}, (_TAG_HEADER, _POLICY_HEADER))

GET_PAGE: Final = Operation(
    parse.NOTHING,
    {200: Response("The page.", {"text/html": TEXT}, (_TAG_HEADER, _POLICY_HEADER)), 304: _UNCHANGED},
    headers=(_KNOWN_TAGS,),
)


async def get_page(services: Services, request: Request, raw_key: str, query: str) -> Answer:
    """The web page of this cluster."""
    return _answer(request, INDEX, query)


async def get_root(services: Services, request: Request, raw_key: str, query: str) -> Answer:
    """The web page, too."""
    return _answer(request, INDEX, query)


GET_PAGE_FILE: Final = Operation(
    parse.NOTHING,
    {
        200: Response(
            "The file.",
            dict.fromkeys(("text/html", "text/css", "text/javascript", "image/svg+xml", "text/plain"), TEXT),
            (_TAG_HEADER, _POLICY_HEADER),
        ),
        304: _UNCHANGED,
    },
    (RouteNotFound,),
    given=Parameter("file", "Its name.", {"type": "string", "enum": sorted(files())}),
    headers=(_KNOWN_TAGS,),
)


async def get_page_file(services: Services, request: Request, raw_key: str, query: str) -> Answer:
    """A file of the web page; the page itself if none is named."""
    return _answer(request, parse.key_of(raw_key).decode(errors="replace") if raw_key else INDEX, query)


def _answer(request: Request, name: str, query: str) -> Answer:
    parse.no_options(query)
    file = files().get(name)
    if file is None:
        raise RouteNotFound("the web page has no such file")
    if parse.matches_etag(request.headers.getall(hdrs.IF_NONE_MATCH, ()), file.tag):
        return _FileAnswer(304, file.headers, b"")
    return _FileAnswer(200, file.headers, file.body)


# `/v1/reports`: the reports of the harness in `ui_reports_dir`, as a list and one by one, for the web page.


# Reports contain scripts. In a browser they have no origin and may make no requests.
_POLICY: Final = (
    b"Content-Security-Policy: sandbox allow-scripts; default-src 'none'; script-src 'unsafe-inline'; "
    b"style-src 'unsafe-inline'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n"
    b"X-Content-Type-Options: nosniff\r\nReferrer-Policy: no-referrer\r\n"
)


class ReportsBody(msgspec.Struct):
    """The newest first. `configured`: whether this node has a directory of reports at all."""

    configured: bool
    reports: list[ReportBody]


GET_REPORTS: Final = Operation(parse.NOTHING, {200: Response("The reports.", {JSON: ReportsBody})}, (RouteNotFound,))


async def get_reports(services: Services, request: Request, raw_key: str, query: str) -> Answer:
    """The reports of the harness that this node can show."""
    parse.no_options(query)
    loaded = await services.reports.all()
    body = ReportsBody(bool(services.reports.directory), loaded)
    return Answer(200, content_type(JSON), msgspec.json.encode(body))


GET_REPORT: Final = Operation(
    parse.NOTHING,
    {
        200: Response(
            "The file.",
            {"text/html": TEXT, "text/plain": TEXT, "image/svg+xml": TEXT, "image/png": BYTES, JSON: {}},
            (_POLICY_HEADER,),
        )
    },
    (RouteNotFound,),
    given=Opaque(
        "path",
        limits.UI_REPORT_PATH_CHARS_MAX,
        "A path from the list of reports: folder and page, or another file of that folder.",
    ),
)


async def get_report(services: Services, request: Request, raw_key: str, query: str) -> Answer:
    """A file of a report."""
    parse.no_options(query)
    path = parse.key_of(raw_key).decode(errors="replace")
    body = await services.reports.file(path)
    return Answer(200, content_type(TYPES[path.rpartition(".")[2]]) + _POLICY, body)


# `GET /v1/odds`: the availability of clusters of n nodes, as `kv odds -o json` prints it, for the web page's
# calculator.
#
# It does not use the store. It is computed on the event loop one row at a time, so that other work runs in between: a
# row of the largest cluster takes about 2 ms the first time. NumPy takes 10 MiB and a node needs it for nothing else,
# so it is imported in a thread on first use.

NODES_DEFAULT: Final = "1-9"
P_DEFAULT: Final = "0.01"
_RANGE: Final = re.compile(r"([1-9][0-9]?)(?:-([1-9][0-9]?))?")
_NODES: Final = re.compile(rf"{_RANGE.pattern}(?:,{_RANGE.pattern})*")
_SHARE: Final = re.compile(r"0(?:\.[0-9]{1,18})?|1(?:\.0{1,18})?")


class OddsLosses(msgspec.Struct):
    """One number for each quantity. Null nines mean that nothing is lost."""

    documented: float | None
    raft: float | None
    one: float | None
    quorum: float | None
    all: float | None


class OddsRow(msgspec.Struct):
    """A cluster of n nodes: chances, their nines, and seconds without service in a year."""

    n: int
    majority: int
    documented: float
    raft: float
    one: float
    quorum: float
    all: float
    nines: OddsLosses
    downtime_s_per_year: OddsLosses
    even_warning: bool


class OddsBody(msgspec.Struct):
    """The odds while each node is down with chance `p`, independently of the others."""

    p: float
    rows: list[OddsRow]


class _Nodes(Parameter):
    def __init__(self) -> None:
        about = f"Numbers of nodes: 3, or 1-9, or 3,5,7; at most {limits.ODDS_ASKED_ROWS_MAX} of them."
        form = {"type": "string", "pattern": f"^{_NODES.pattern}$", "examples": [NODES_DEFAULT]}
        super().__init__("nodes", about, form | {"default": NODES_DEFAULT, "maxLength": limits.ODDS_ASKED_CHARS_MAX})

    def of(self, given: Given) -> tuple[int, ...]:
        """Its values, ascending. Raises BadRequest."""
        text = given.get(self.name, NODES_DEFAULT.encode()).decode("ascii", "replace")
        if len(text) > limits.ODDS_ASKED_CHARS_MAX or not _NODES.fullmatch(text):
            raise BadRequest(f"nodes must be like 3, 1-9 or 3,5,7, within 1-{limits.ODDS_ASKED_NODES_MAX}")
        chosen: set[int] = set()
        for low, high in _RANGE.findall(text):
            if int(high or low) < int(low):
                raise BadRequest(f"nodes: {low}-{high} is not a valid range")
            chosen.update(range(int(low), int(high or low) + 1))
        if len(chosen) > limits.ODDS_ASKED_ROWS_MAX:
            raise BadRequest(f"at most {limits.ODDS_ASKED_ROWS_MAX} numbers of nodes are computed at once")
        return tuple(sorted(chosen))


class _Share(Parameter):
    def __init__(self) -> None:
        form = {"type": "string", "pattern": f"^(?:{_SHARE.pattern})$", "default": P_DEFAULT}
        super().__init__("p", "The chance that a node is down, from 0 to 1.", form)

    def of(self, given: Given) -> float:
        """Its value. Raises BadRequest."""
        text = given.get(self.name, P_DEFAULT.encode()).decode("ascii", "replace")
        if not _SHARE.fullmatch(text):
            raise BadRequest("p must be a number from 0 to 1, like 0.01")
        return float(text)


NODES: Final = _Nodes()
P: Final = _Share()
ODDS: Final = Query(NODES, P)


GET_ODDS: Final = Operation(ODDS, {200: Response("A row for each number of nodes.", {JSON: OddsBody})})


async def get_odds(services: Services, request: Request, raw_key: str, query: str) -> Answer:
    """How likely clusters serve each level while nodes are down with some chance, and what the usual formula says."""
    given = ODDS.parse(query)
    nodes, p = NODES.of(given), P.of(given)
    await asyncio.to_thread(importlib.import_module, "kvstore.availability")
    rows: list[msgspec.Raw] = []
    for n in nodes:
        rows.append(_row(n, p))
        await asyncio.sleep(0)
    return Answer(200, content_type(JSON), msgspec.json.encode({"p": p, "rows": rows}))


@lru_cache(maxsize=limits.ODDS_ROWS_CACHED_MAX)
def _row(n: int, p: float) -> msgspec.Raw:
    from kvstore import availability

    return msgspec.Raw(msgspec.json.encode(availability.odds_row(n, p)))
