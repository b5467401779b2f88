"""`/v1/reports`: the reports of the harness in `ui_reports_dir`, as a list and one by one, for the web page."""

from typing import Final

import msgspec

from kvstore import limits
from kvstore.errors import RouteNotFound
from kvstore.http import parse
from kvstore.http.answer import JSON, Answer, content_type
from kvstore.http.operations import BYTES, TEXT, Operation, Response
from kvstore.http.parse import Opaque
from kvstore.http.report_files import TYPES, ReportBody
from kvstore.http.request import Request, Services
from kvstore.http.ui import POLICY_HEADER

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
    reports = await services.reports.all()
    body = ReportsBody(bool(services.reports.directory), reports)
    return Answer(200, content_type(JSON), msgspec.json.encode(body))


GET_REPORT: Final = Operation(
    parse.NOTHING,
    {
        200: Response(
            "The file.",
            {"text/html": TEXT, "text/plain": TEXT, "image/svg+xml": TEXT, "image/png": BYTES, JSON: {}},
            (POLICY_HEADER,),
        )
    },
    (RouteNotFound,),
    path_parameter=Opaque(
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
