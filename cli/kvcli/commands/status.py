"""`kv status`: the members of the cluster as one node sees them."""

import asyncio
import sys
from typing import TYPE_CHECKING, Any, Final

import click

from kvcli import limits, output
from kvcli.connection.settings import Settings
from kvcli.display.live import interval_option
from kvcli.exit_codes import Exit, explain
from kvcli.help.cluster_diagnosis import NO_MEMBER, catch_up_progress, describe_hold, query_all
from kvcli.help.connection_help import advice
from kvcli.help.pages import command
from kvcli.options import global_options, run_with_client, settings
from kvcli.output import Mode
from kvstore.errors import CannotConnect, KvError, LocalError
from kvstore.model.member_health import NOT_WRITABLE

if TYPE_CHECKING:
    from rich.text import Text

    from kvstore.client import AsyncClient

_ROUND_TRIP_MS_SHOWN = 20
_COLUMNS: Final = ["NAME", "ROLE", "VOTER", "UP", "ENDPOINT", "MATCH", "APPLIED", "PENDING"]
# The field of a member for each column, and for PRIORITY.
_FIELDS: Final = (
    "name", "role", "voter", "reachable", "http", "match_index", "applied_index", "intents_pending", "priority"
)  # fmt: skip


@command(short_help="Show the members of the cluster.")
@click.option("--watch", is_flag=True, help="Refresh until q or Ctrl-C.")
@interval_option(1.0, "Refresh interval of --watch.")
@global_options
def status(watch: bool, interval_s: float) -> int:
    """Show the leader, term, revision, members and alarms, as seen by the responding node.

    UP: whether that node reaches the member. MATCH: the last log entry known to be replicated to it; a follower knows
    only its own and the leader's. APPLIED: the last entry it has applied. PENDING: its writes at level one that are not
    yet replicated. PRIORITY, if they differ: its leader_priority. Below the table are members that are up but cannot
    serve, and holds of the feature level.
    """
    if not watch:
        show_cluster()
        return Exit.OK
    try:
        asyncio.run(_watch(settings(), interval_s))
    except KeyboardInterrupt:
        return Exit.INTERRUPTED
    return Exit.OK


def show_cluster() -> None:
    """Fetch and print the cluster's status."""
    options = settings()
    _show(run_with_client(lambda client: _fetch_status(client, options)), options.output)


async def _fetch_status(client: AsyncClient, options: Settings) -> dict[str, Any]:
    """The cluster's status, preferably from a node that knows the leader: a removed or isolated member reports stale
    data.
    """
    document = await client.cluster_document()
    if document.get("leader") is not None or len(options.endpoints) < 2:
        return document

    responses = await query_all(
        options,
        options.known_credentials,
        limits.SITUATION_ASK_S_MAX,
        lambda node_client: node_client.cluster_document(),
    )
    same_cluster = [
        view for view in responses.values() if isinstance(view, dict) and view["cluster_id"] == document["cluster_id"]
    ]
    with_leader = [view for view in same_cluster if view.get("leader") is not None]
    newest = max(with_leader, key=lambda view: (int(view["term"]), int(view["commit_index"])), default=document)

    if all(member["name"] != document["node"] for member in newest["members"]):
        output.message(f"{document['node']} is {NO_MEMBER}")
    return newest


def _show(document: dict[str, Any], mode: Mode) -> None:
    if mode in (Mode.JSON, Mode.RAW):
        output.write_json(document)
        return
    output.write_line(_head(document))
    output.write_rows(_columns(document), _rows(document), mode)
    for line in _notes(document):
        output.write_line(line)


async def _watch(options: Settings, interval_s: float) -> None:
    from kvcli.display.live import redraw

    async with options.client(credentials=options.credentials) as client:
        if sys.stdout.isatty() and options.output is Mode.SIMPLE:
            await redraw(lambda: _picture(client), interval_s)
            return
        while True:
            _show(await _fetch_status(client, options), options.output)
            output.flush()
            await asyncio.sleep(interval_s)


async def _picture(client: AsyncClient) -> Text:
    """The status to draw, or the error if the cluster does not respond."""
    from rich.text import Text

    try:
        document = await _fetch_status(client, settings())
    except (KvError, LocalError) as error:
        lines = advice(settings().endpoints) if isinstance(error, CannotConnect) else []
        return Text("\n".join([explain(error), *map(str, lines)]), style="red")
    return Text("\n".join([_head(document), *output.aligned(_columns(document), _rows(document)), *_notes(document)]))


def _head(document: dict[str, Any]) -> str:
    return (
        f"leader {document.get('leader') or 'none'}, term {document.get('term')}, revision {document.get('revision')}, "
        f"commit index {document.get('commit_index')} (as {document.get('node')} sees it)"
    )


def _columns(document: dict[str, Any]) -> list[str]:
    priorities = {member.get("priority") for member in document.get("members", [])} - {None}
    return [*_COLUMNS, "PRIORITY"] if len(priorities) > 1 else _COLUMNS


def _rows(document: dict[str, Any]) -> list[list[str]]:
    width = len(_columns(document))  # cuts off the priority, unless it has a column
    return [_row(member)[:width] for member in document.get("members", [])]


def _notes(document: dict[str, Any]) -> list[str]:
    """The lines below the table: problems of members, long round trips, holds of the feature level, and alarms."""
    lines = []
    for member in document.get("members", []):
        if member.get("refusal"):
            lines.append(f"{member['name']} is running but cannot be reached: {member['refusal']}")
        if member.get("not_ready"):
            lines.append(f"{member['name']} cannot serve: {member['not_ready']}")
        elif member.get("writable") is False:
            lines.append(f"{member['name']} stores nothing: {NOT_WRITABLE}")
        if (member.get("round_trip_ms") or 0) >= _ROUND_TRIP_MS_SHOWN:
            lines.append(f"a round trip to {member['name']} takes {member['round_trip_ms']} ms")
        if member.get("catch_up"):
            lines.append(catch_up_progress(member["name"], member["catch_up"]))

    holds = {
        member["name"]: hold for member in document.get("members", []) if (hold := member.get("feature_level_max"))
    }
    lines += [describe_hold(document["feature_level"], hold, holds) for hold in sorted(set(holds.values()))]
    return lines + [
        f"alarm {alarm.get('code')} on {alarm.get('node')}: {alarm.get('detail')}"
        for alarm in document.get("alarms", [])
    ]


def _row(member: dict[str, Any]) -> list[str]:
    if not member.get("reachable"):
        member = member | {"role": None, "intents_pending": None}  # the document has only defaults for these
    return [_cell(member.get(field)) for field in _FIELDS]


def _cell(value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return "-" if value is None else str(value)
