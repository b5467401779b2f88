"""`/ui`: the web page. Its files are read from the package once, so no request path touches the disk.

The page may load and request only what this node serves, and evaluates no text as code (docs/guides/ui.md). The one
exception is the frame that shows reports: it has an origin of its own, and may make no requests.
"""

import hashlib
from functools import cache
from importlib import resources
from importlib.resources.abc import Traversable
from typing import Final, NamedTuple

from aiohttp import hdrs

from kvstore import limits
from kvstore.errors import RouteNotFound
from kvstore.http import parse
from kvstore.http.answer import Answer, content_type
from kvstore.http.operations import TEXT, Header, Operation, Response
from kvstore.http.parse import Parameter
from kvstore.http.request import Request, Services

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
    """The files of the web page, by path below `/ui/`. Raises RuntimeError for one that does not belong there."""
    loaded: dict[str, File] = {}
    _read(resources.files("kvstore") / "ui", "", loaded)
    return loaded


def _read(folder: Traversable, prefix: str, loaded: dict[str, File]) -> None:
    for entry in sorted(folder.iterdir(), key=lambda entry: entry.name):
        if entry.is_dir():
            _read(entry, f"{prefix}{entry.name}/", loaded)
            continue

        media_type = _TYPES.get(entry.name.rpartition(".")[2])
        body = entry.read_bytes()
        if media_type is None or len(body) > limits.UI_FILE_BYTES_MAX:
            raise RuntimeError(f"kvstore/ui/{prefix}{entry.name} is not a file of the web page")

        name = prefix + entry.name
        tag = f'"{hashlib.sha256(body).hexdigest()[:32]}"'
        policy = FRAME_POLICY if name == FRAME else PAGE_POLICY
        headers = b"%bETag: %b\r\nContent-Security-Policy: %b\r\n%b" % (
            content_type(media_type),
            tag.encode(),
            policy.encode(),
            _COMMON,
        )
        loaded[name] = File(tag, headers, body)


_TAG_HEADER: Final = Header("ETag", "The entity tag of the file's content.", TEXT, True)
POLICY_HEADER: Final = Header("Content-Security-Policy", "The content security policy of the file.", TEXT, True)
_KNOWN_TAGS: Final = Header("If-None-Match", "Entity tags that the client has cached.", TEXT)
_UNCHANGED: Final = Response("The file has not changed.", {}, (_TAG_HEADER, POLICY_HEADER))

GET_PAGE: Final = Operation(
    parse.NOTHING,
    {200: Response("The page.", {"text/html": TEXT}, (_TAG_HEADER, POLICY_HEADER)), 304: _UNCHANGED},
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
            (_TAG_HEADER, POLICY_HEADER),
        ),
        304: _UNCHANGED,
    },
    (RouteNotFound,),
    path_parameter=Parameter("file", "Its name.", {"type": "string", "enum": sorted(files())}),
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
