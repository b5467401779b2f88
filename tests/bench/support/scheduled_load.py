"""Puts and gets at QUORUM that are sent on schedule, however many are waiting. None is retried."""

import asyncio
import itertools
import time
from typing import Final, NamedTuple

import aiohttp

from tests.bench.clusters.rented import System
from tests.bench.support.processes import NotAvailable

RECOVERY_S_MAX: Final = 60
SETTLE_S: Final = 1.5


class Response(NamedTuple):
    """`failure` is empty after a success."""

    wait_s: float
    failure: str


def new_session(timeout_s: float) -> aiohttp.ClientSession:
    """A session with any number of connections, whose timeout is not rounded up."""
    timeout = aiohttp.ClientTimeout(total=timeout_s, ceil_threshold=timeout_s + 1)
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=timeout)


async def _send(session: aiohttp.ClientSession, system: System, address: str, operation: str) -> Response:
    method, path, body = system.request(operation, "quorum", "key")
    began_s = time.monotonic()
    try:
        async with session.request(method, f"http://{address}{path}", data=body) as response:
            await response.read()
            failure = "" if response.ok else f"{operation}: status {response.status}"
    except (aiohttp.ClientError, TimeoutError) as error:
        failure = f"{operation}: {type(error).__name__}"
    return Response(time.monotonic() - began_s, failure)


async def wait_until_healthy(session: aiohttp.ClientSession, system: System) -> None:
    """Waits until every node serves. Raises NotAvailable."""
    until_s = time.monotonic() + RECOVERY_S_MAX
    for address, operation in itertools.product(system.http, ("put", "get")):
        while failure := (await _send(session, system, address, operation)).failure:
            if time.monotonic() > until_s:
                raise NotAvailable(f"{system.title} has not recovered ({failure}): {system.servers.log_tail()}")
            await asyncio.sleep(0.1)
    await asyncio.sleep(SETTLE_S)


async def send_on_schedule(
    session: aiohttp.ClientSession, system: System, addresses: list[str], count: int, per_s: float
) -> list[Response]:
    """Sends a put and a get to each address in turn, and waits for all `count` responses."""
    schedule = itertools.cycle(itertools.product(addresses, ("put", "get")))
    requests = []
    began_s = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        for number in range(count):
            await asyncio.sleep(began_s + number / per_s - time.monotonic())
            requests.append(tasks.create_task(_send(session, system, *next(schedule))))
    return [request.result() for request in requests]
