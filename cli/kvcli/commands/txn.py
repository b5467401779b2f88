"""`kv txn`: a transaction from standard input."""

import json
import secrets
import sys
from typing import TYPE_CHECKING, Any

import click

from kvcli import output
from kvcli.exit_codes import Exit
from kvcli.help.pages import Choice, command
from kvcli.options import global_options, run_with_client, settings
from kvcli.output import Mode, printable
from kvstore import limits
from kvstore.util.text_files import without_mark

if TYPE_CHECKING:
    from kvstore.client import LevelName
    from kvstore.client.txn import StepDone, TxnResult


@command(short_help="Run a transaction: compare, then read or write.")
@click.option("--level", type=Choice(["quorum", "all"]), default="quorum", show_default=True)
@click.option(
    "--idempotency-key",
    metavar="KEY",
    help="A retry with the same key is applied only once. [default: random]",
)
@global_options
def txn(level: "LevelName", idempotency_key: str | None) -> int:
    """Run a transaction from standard input. If all comparisons hold, the first list of requests is executed, otherwise
    the second, all at one revision. Exit code 0 if they held, otherwise 1.

    Write three blocks, each followed by an empty line (an empty block is just an empty line):

    \b
    value("color") = "blue"      value, version, create, mod, lease with = != < >
    !exists("owner")             exists, !exists

    \b
    put owner "me" --lease=7     if all hold: put, get, del
    get config/ --prefix

    \b
    get owner                    else: the same

    Quotes group words and lines: "a\\nb" has JSON escapes and \\xff for a byte, 'a\\nb' is literal. Lines that begin
    with # are comments. Input that begins with { is JSON, as for POST /v1/txn: {"compare": [...], "then": [...],
    "else": [...]}.
    """
    from kvcli.parsing.txn_language import parse
    from kvstore.client.txn import parse_steps

    if sys.stdin.isatty():
        output.message(
            "type comparisons, then requests, then else-requests, with empty lines between. End with Ctrl-D."
        )
    data = sys.stdin.buffer.read(limits.TXN_BODY_BYTES_MAX + 1)
    if len(data) > limits.TXN_BODY_BYTES_MAX:
        raise click.UsageError(f"The transaction is larger than {limits.TXN_BODY_BYTES_MAX:,} bytes.")
    try:
        text = without_mark(data).decode("utf-8", "surrogateescape")
        lists = parse_steps(json.loads(text)) if text.lstrip().startswith("{") else parse(text)
    except json.JSONDecodeError as error:
        raise click.UsageError(f"The input begins with {{ but is not valid JSON: {error}") from error
    except (ValueError, TypeError) as error:
        raise click.UsageError(str(error)) from error
    name = idempotency_key or secrets.token_hex(16)
    done = run_with_client(lambda client: client.txn(*lists, level=level, idempotency_key=name))
    _show(done, settings().output)
    return Exit.OK if done.succeeded else Exit.ABSENT


def _show(done: "TxnResult", mode: Mode) -> None:
    if mode is Mode.JSON:
        results = [_json(each) for each in done.results]
        output.write_json({"succeeded": done.succeeded, "revision": done.revision, "results": results})
        return
    if mode is not Mode.RAW:
        output.write_line(f"{'succeeded' if done.succeeded else 'failed'}, revision {done.revision}")
    for each in done.results:
        _show_step(each, mode)


def _show_step(done: "StepDone", mode: Mode) -> None:
    from kvstore.client import txn as steps

    if isinstance(done, (steps.GetDone, steps.RangeDone)):
        records = done.records if isinstance(done, steps.RangeDone) else [(done.key, done.record)]
        for key, record in records:
            if mode is Mode.RAW:
                output.write_bytes(b"" if record is None else record.value)
            else:
                output.write_line(printable(key) + ("" if record is None else "\t" + printable(record.value)))
    elif isinstance(done, steps.TxnDone):
        if mode is not Mode.RAW:
            output.write_line("succeeded" if done.succeeded else "failed")
        for each in done.results:
            _show_step(each, mode)
    elif mode is Mode.RAW:
        return
    elif isinstance(done, steps.PutDone):
        output.write_line(f"put {printable(done.key)}, version {done.version}")
    elif isinstance(done, steps.DeleteDone):
        output.write_line(f"deleted {done.deleted}")
    elif isinstance(done, steps.AppendDone):
        output.write_line(f"appended {done.id}")
    else:
        output.write_line(f"acknowledged {done.events}")


def _json(done: "StepDone") -> dict[str, Any]:
    from kvstore.client import txn as steps
    from kvstore.client.results import key_json, record_json

    if isinstance(done, steps.GetDone):
        return {"op": "get", "record": None if done.record is None else record_json(done.key, done.record)}
    if isinstance(done, steps.RangeDone):
        records = [record_json(*each) for each in done.records]
        return {"op": "range", "count": done.count, "more": done.more, "records": records}
    if isinstance(done, steps.PutDone):
        return {"op": "put", **key_json(done.key), "version": done.version}
    if isinstance(done, steps.DeleteDone):
        return {"op": "delete", "deleted": done.deleted}
    if isinstance(done, steps.AppendDone):
        return {"op": "append", "id": done.id}
    if isinstance(done, steps.AcknowledgeDone):
        return {"op": "acknowledge", "events": done.events}
    return {"op": "txn", "succeeded": done.succeeded, "results": [_json(each) for each in done.results]}
