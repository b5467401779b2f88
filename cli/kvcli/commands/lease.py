"""`kv lease`: manage leases."""

from typing import TYPE_CHECKING

import click

from kvcli import output
from kvcli.exit_codes import Exit
from kvcli.help import completing
from kvcli.help.pages import group
from kvcli.options import global_options, run_with_client, settings
from kvcli.output import Mode, printable
from kvcli.parsing.seconds import Seconds
from kvstore import limits

if TYPE_CHECKING:
    from kvstore.client import AsyncClient

_ID = click.IntRange(1, limits.REVISION_MAX)


@group(short_help="Grant, keep alive, revoke, list and show leases.")
def lease() -> None:
    """Grant, keep alive, revoke, list and show leases. A key attached to a lease ('kv put --lease') is deleted when the
    lease expires.
    """


@lease.command(short_help="Create a lease.")
@click.argument(
    "ttl_seconds",
    metavar="SECONDS",
    type=Seconds(limits.LEASE_TTL_MS_MIN / 1000, limits.LEASE_TTL_MS_MAX / 1000),
)
@global_options
def grant(ttl_seconds: float) -> None:
    """Create a lease and print its ID. It expires SECONDS after the last keep-alive."""
    lease_id = run_with_client(lambda client: client.grant(ttl_seconds))
    output.write_result({"id": lease_id, "ttl_seconds": ttl_seconds}, str(lease_id), settings().output)


@lease.command(short_help="Revoke a lease.")
@click.argument("lease_id", metavar="ID", type=_ID, shell_complete=completing.leases)
@global_options
def revoke(lease_id: int) -> None:
    """Revoke the lease ID and delete its keys."""
    deleted = run_with_client(lambda client: client.revoke(lease_id))
    output.write_result({"id": lease_id, "deleted": deleted}, f"revoked; {_keys(deleted)} deleted", settings().output)


@lease.command("keep-alive", short_help="Keep a lease alive until interrupted.")
@click.argument("lease_id", metavar="ID", type=_ID, shell_complete=completing.leases)
@click.option("--once", is_flag=True, help="Send one keep-alive and exit.")
@global_options
def keep_alive(lease_id: int, once: bool) -> int:
    """Keep the lease ID alive until interrupted, one line per renewal. Exit code 1 if it no longer exists."""
    mode = settings().output
    return run_with_client(lambda client: _keep_alive(client, lease_id, once, mode))


async def _keep_alive(client: AsyncClient, lease_id: int, once: bool, mode: Mode) -> int:
    from kvstore.client.leases import sleep_until
    from kvstore.client.retry import Pacing

    pacing = Pacing()
    while True:
        sent_at = pacing.now()
        renewal = await client.keep_alive([lease_id])
        if lease_id in renewal.gone:
            output.message(f"lease {lease_id} does not exist. It may have expired or been revoked.")
            return Exit.ABSENT

        ttl_seconds = renewal.leases[lease_id]
        document = {"id": lease_id, "ttl_seconds": ttl_seconds}
        output.write_result(document, f"lease {lease_id} renewed for {ttl_seconds:g} s", mode)
        output.flush()
        if once:
            return Exit.OK
        await sleep_until(sent_at + ttl_seconds / 3, pacing)


@lease.command("list", short_help="List leases.")
@global_options
def list_() -> None:
    """Print the IDs of all leases, one per line."""
    ids = run_with_client(lambda client: client.leases())
    if settings().output is Mode.JSON:
        output.write_json({"leases": ids})
        return
    for lease_id in ids:
        output.write_line(str(lease_id))


@lease.command(short_help="Show a lease and its keys.")
@click.argument("lease_id", metavar="ID", type=_ID, shell_complete=completing.leases)
@global_options
def show(lease_id: int) -> None:
    """Print the remaining time and the keys of the lease ID."""
    status = run_with_client(lambda client: client.lease_status(lease_id))
    mode = settings().output
    if mode is Mode.JSON:
        from kvstore.client.results import key_json

        output.write_json(status._asdict() | {"keys": [key_json(key) for key in status.keys]})
        return

    output.write_line(
        f"{status.remaining_seconds:.1f} s of {status.ttl_seconds:g} s remaining; {_keys(len(status.keys))}"
    )
    for key in status.keys:
        output.write_line(printable(key))


def _keys(count: int) -> str:
    return f"{count} key{'s' * (count != 1)}"
