"""`kv agent --dev`: runs a store, an agent and two example services on this machine, for trying out the platform. All
data is deleted on exit.
"""

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import msgspec

from kvcluster.lifecycle import bring_up, purge
from kvcluster.topology import free_ports
from kvfleet.agent.server import serve, stop_tasks
from kvfleet.agent.settings import LocalService, Settings
from kvfleet.registry.rows import Check
from kvstore.client import AsyncClient

_LOOPBACK: Final = "127.0.0.1"
_EXAMPLE_SERVICES: Final = ("shop", "news")


async def run(settings: Settings, services: dict[str, LocalService], write: Callable[..., None]) -> None:
    """Run the store, the agent and the example services until SIGINT or SIGTERM. `write` is called with instructions
    for reaching the services. `settings` apply as for a normal agent, except that the data directory is temporary, and
    the DNS and Consul listeners default to Consul's ports. Raises InvalidSettings.
    """
    with (
        TemporaryDirectory(prefix="kv-agent-") as directory,
        _run_store(Path(directory)) as endpoint,
        ExitStack() as stack,
    ):
        dev_settings = msgspec.structs.replace(
            settings,
            data_dir=f"{directory}/agent",
            address=settings.address or _LOOPBACK,
            listen_dns=settings.listen_dns or f"{_LOOPBACK}:8600",
            listen_consul=settings.listen_consul or f"{_LOOPBACK}:8500",
        )

        ports = free_ports(len(_EXAMPLE_SERVICES))
        for name, port in zip(_EXAMPLE_SERVICES, ports, strict=True):
            stack.enter_context(_run_example_server(Path(directory) / name, port))
        check = Check(http="/", interval_s=1.0)
        examples = {
            name: LocalService(port=port, check=check) for name, port in zip(_EXAMPLE_SERVICES, ports, strict=True)
        }

        def ready(listeners: dict[str, str]) -> None:
            host, port = listeners["dns"].rsplit(":", 1)
            write(
                f"{_EXAMPLE_SERVICES[0]} and {_EXAMPLE_SERVICES[1]} are running until Ctrl-C. To discover them:",
                f"    {endpoint}/ui#/services",
                f"    dig @{host} -p {port} {_EXAMPLE_SERVICES[0]}.service.consul SRV",
                f"    curl http://{listeners['http']}/v1/services/{_EXAMPLE_SERVICES[0]}",
                f"    KV_AGENT=http://{listeners['http']} kv service show {_EXAMPLE_SERVICES[0]}",
            )

        try:
            async with AsyncClient([endpoint]) as client:
                await serve(client, dev_settings, examples | services, ready)
        finally:
            await stop_tasks(Path(dev_settings.data_dir))


@contextmanager
def _run_store(directory: Path) -> Iterator[str]:
    """Run a single-node store while the block executes; yield its endpoint."""
    cluster = bring_up(directory / "store", 1)
    try:
        yield cluster.endpoints[0]
    finally:
        purge(cluster)


@contextmanager
def _run_example_server(directory: Path, port: int) -> Iterator[None]:
    """Run a web server that serves a single page, for the duration of the `with` block."""
    directory.mkdir()
    (directory / "index.html").write_text(f"<!doctype html><title>{directory.name}</title>This is {directory.name}.\n")
    command = [sys.executable, "-m", "http.server", str(port), "--bind", _LOOPBACK, "--directory", str(directory)]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()
