"""The clients of `kv demo` retry after a truncated response only if the demo has killed the instance that sent it."""

import asyncio
import subprocess

import pytest

from kvfleet.agent.demo import LoadGenerator
from tests.support.steady import eventually

RESPONSE_HEAD = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\n"


@pytest.mark.parametrize(("kill", "interrupted", "failed"), [("before", 0, 1), ("during", 1, 0), ("never", 0, 1)])
async def test_truncated_response_is_a_failure_unless_its_instance_was_killed(kill, interrupted, failed):
    has_broken_off = False

    async def respond(reader, writer):
        nonlocal has_broken_off
        try:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(RESPONSE_HEAD + (b"ok" if has_broken_off else b""))
            if not has_broken_off and kill == "during":
                requests.kill(instance.pid)
            has_broken_off = True
        except asyncio.IncompleteReadError, ConnectionError:  # the clients have stopped
            pass
        finally:
            writer.close()

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as instance:
        async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
            requests = LoadGenerator(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/")
            if kill == "before":
                requests.kill(instance.pid)
            async with requests.running():
                await eventually(lambda: requests.succeeded and (requests.interrupted or requests.failed))

    assert (requests.interrupted, len(requests.failed)) == (interrupted, failed)
