"""`kv demo`: rolling deployments of a real service under load."""

from kvcli import output
from kvcli.exit_codes import Exit
from kvcli.help.pages import command
from kvcli.help.usage_errors import require_linux


@command(short_help="Demonstrate rolling deployments under load.")
def demo() -> int:
    """Deploy Datasette on this machine, behind HAProxy and under load: first an upgrade, then a broken release. Then
    kill an instance, and the store. Takes about a minute, needs HAProxy and a package index, and cleans up afterwards.
    Exit code 4 if a request failed.
    """
    require_linux("kv demo")
    import asyncio

    from kvfleet.agent.demo import run

    def report(text: str) -> None:
        output.write_line(text)
        output.flush()

    return Exit.OK if asyncio.run(run(report)) else Exit.REFUSED
