"""Clients that are left open, or used in another event loop or process.

Each mistake gives a one-sentence message, and does not harm other clients.
"""

import subprocess
import sys

import pytest

from tests.support.commands import environment
from tests.support.long_cases import long_after
from tests.support.servers.http_server import ThreadedHttpServer

NOT_CLOSED_MESSAGE = (
    "a client of kvstore was not closed: write 'with Client(...) as client:' or 'async with AsyncClient(...) as "
    "client:', or call its close() at the end\n"
)
USE_CLIENT = "client.put('k', 'v'); watch = client.watch('k', start=1); print(next(watch).value)"
USE_ASYNC_CLIENT = """
async def use():
    await client.put('k', 'v')
    print((await anext(client.watch('k', start=1))).value)
"""

CREATE_INSIDE_LOOP = """
async def main():
    global client
    client = AsyncClient()
    await use()
asyncio.run(main())
"""


def run_program(http_server: ThreadedHttpServer, text: str) -> subprocess.CompletedProcess[str]:
    """Runs a user's program, prefixed with the imports of the clients."""
    return subprocess.run(
        [sys.executable, "-c", "import asyncio, os, sys\nfrom kvstore.client import AsyncClient, Client\n" + text],
        env=environment() | {"KV_ENDPOINTS": http_server.endpoint},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.mark.parametrize(
    "text",
    [
        f"client = Client()\n{USE_CLIENT}",
        f"client = AsyncClient()\n{USE_ASYNC_CLIENT}\nasyncio.run(use())",
        f"{USE_ASYNC_CLIENT}{CREATE_INSIDE_LOOP}",
    ],
    ids=["blocking", "made outside", "made inside"],
)
def test_unclosed_client_warns_in_one_sentence(http_server: ThreadedHttpServer, text: str) -> None:
    done = run_program(http_server, text)
    assert (done.returncode, done.stdout, done.stderr) == (0, "b'v'\n", NOT_CLOSED_MESSAGE)


def test_closed_and_unused_clients_do_not_warn(http_server: ThreadedHttpServer) -> None:
    done = run_program(http_server, f"Client(); AsyncClient()\nclient = Client()\n{USE_CLIENT}\nclient.close()")
    assert (done.returncode, done.stdout, done.stderr) == (0, "b'v'\n", "")


ABANDON_CALL = """
import anyio, socket
from kvfleet.client import AgentClient

silent = socket.create_server(("127.0.0.1", 0))
silent.setblocking(False)
client = {kind}(f"http://127.0.0.1:{{silent.getsockname()[1]}}", timeout_s=60)
connections = []

async def wait_for_request():
    loop = asyncio.get_running_loop()
    connection, _ = await loop.sock_accept(silent)
    connections.append(connection)
    await loop.sock_recv(connection, 1)

async def main():
    call = asyncio.create_task(client.{method}("k"))
    await wait_for_request()
    with anyio.CancelScope() as scope:
        if {cancels_close}:
            scope.cancel()
        await client.close()
    await wait_for_request()  # the call goes on, with a new connection
    call.cancel()  # and ends in the loop's last iteration

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("kind", "method", "cancels_close"), [("AsyncClient", "get", False), ("AgentClient", "service", True)]
)
def test_closed_client_does_not_warn_of_an_abandoned_call(http_server, kind, method, cancels_close):
    done = run_program(http_server, ABANDON_CALL.format(kind=kind, method=method, cancels_close=cancels_close))
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("options", long_after(1, ["", "batching=True"]))
def test_use_from_a_second_event_loop_gives_a_clear_error(http_server: ThreadedHttpServer, options: str) -> None:
    done = run_program(http_server, f"client = AsyncClient({options})\n" + "asyncio.run(client.put('k', 'v'))\n" * 2)
    assert done.returncode == 1
    assert done.stderr.splitlines()[-1].endswith(
        "this client belongs to another event loop; make one in each: 'async with AsyncClient(...) as client:'"
    )
    assert done.stderr.count("Traceback") == 1
    assert "aiohttp" not in done.stderr

    # Closing the client from another loop is allowed, and it can be used again afterwards.
    done = run_program(
        http_server,
        f"client = AsyncClient({options})\n{USE_ASYNC_CLIENT}"
        + "asyncio.run(use())\nasyncio.run(client.close())\n" * 2,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "b'v'\n" * 2, "")


FORK_PROGRAM = """
def refused(call):
    try:
        call()
    except RuntimeError as error:
        print(error)

with (
    Client(timeout_s=20) as client,
    client.watch('k', start=1) as watch,
    client.lease() as lease,
    client.lock('l', once='today') as lock,
):
    client.put('k', 'v')
    mirror = client.mirror('')
    assert next(watch).value == b'v'
    if os.fork() == 0:
        refused(lambda: next(watch))
        refused(lambda: lease.lost)
        refused(lock.check)
        client.put('child', 'wrote')
        print(mirror['child'], client.increment('n'), client.get_text('k'))
        sys.exit(0)  # through the end of each block
    assert os.wait()[1] == 0
    assert client.txn(lock.guard).succeeded and client.get('l.done/today') is None
    client.put('k', 'w')
    print(next(watch).value, client.increment('n'), client.retries)
"""

ASYNC_FORK_PROGRAM = """
async def child(client, watch, lease, mirror):
    for call in (watch.__anext__, mirror.wait_until_current):
        try:
            await call()
        except RuntimeError as error:
            print(error)
    await client.put('child', 'wrote')
    print((await mirror)['child'], await client.increment('n'), await client.get_text('k'))
    await lease.end()
    await client.close()

async def main():
    async with AsyncClient(timeout_s=20) as client, client.watch('k', start=1) as watch, client.lease() as lease:
        await client.put('k', 'v', lease=lease)
        mirror = await client.mirror('')
        assert (await anext(watch)).value == b'v'
        if os.fork() == 0:
            asyncio._set_running_loop(None)
            asyncio.run(child(client, watch, lease, mirror))
            sys.stdout.flush()
            os._exit(0)
        assert os.wait()[1] == 0
        await client.put('k', 'w', if_exists=True)
        print((await anext(watch)).value, await client.increment('n'), client.retries)
asyncio.run(main())
"""
PARENT_ONLY_MESSAGE = "this watch, lease or lock belongs to the parent process; create a new one after the fork\n"
NOT_STARTED_MESSAGE = "The mirror is not started in this process. Use 'await' or 'async with' on it.\n"


@pytest.mark.parametrize(
    ("text", "refusals"),
    [(FORK_PROGRAM, PARENT_ONLY_MESSAGE * 3), (ASYNC_FORK_PROGRAM, PARENT_ONLY_MESSAGE + NOT_STARTED_MESSAGE)],
    ids=["blocking", "async"],
)
def test_forked_child_reconnects_without_affecting_its_parent(
    http_server: ThreadedHttpServer, text: str, refusals: str
) -> None:
    # Python warns of any fork in a process with threads.
    done = run_program(http_server, "import warnings; warnings.filterwarnings('ignore', '.*use of fork')\n" + text)
    assert (done.returncode, done.stdout, done.stderr) == (0, refusals + "wrote 1 v\nb'w' 2 0\n", "")
