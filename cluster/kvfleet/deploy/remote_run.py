"""`kv run`: runs one command in a service's serving release, on one of its hosts. The output is sent back through the
store.

    fleet/job/NAME/ID    a request, under the caller's lease; write access allows any command as that service

1. The request names the host. That host starts the command at most once, and stops the command when the request is
   deleted.
2. The host encrypts the output with a public key that the caller has generated for this request, and publishes the
   output in parts in its status (`HostStatus.jobs`). The caller acknowledges each part by updating the request.
"""

import asyncio
import random
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from kvfleet import limits
from kvfleet.deploy.releases import HostStatus, find_statuses, rollouts_table, services_table, statuses_table
from kvfleet.deploy.sealing import PrivateKey
from kvfleet.registry.rows import hosts_table, validate_service_name
from kvstore.client import AsyncClient
from kvstore.client.tables import Table
from kvstore.errors import LocalError, NotFound

JOB_REQUESTS_PREFIX: Final = "fleet/job/"

_REQUEST_LEASE_S: Final = 60.0
_START_TIMEOUT_S: Final = 60.0


class JobRequest(msgspec.Struct, frozen=True):
    """A request to run a command on `host`. `received`: how many bytes of output the caller has acknowledged."""

    host: str
    release: int
    command: tuple[str, ...]
    public_key: str
    received: int = 0


class JobFailed(LocalError):
    """The command could not be started, or its exit status is unknown."""

    exit_code = 4


def job_requests_table(client: AsyncClient) -> Table[JobRequest]:
    """The table of job requests, by NAME/ID."""
    return Table(client, JOB_REQUESTS_PREFIX, JobRequest)


def output_seal_context(key: str, offset: int) -> str:
    """The context string with which one part of a job's output is encrypted (see `seal`). It ties the ciphertext to the
    job's `key`, and to the `offset` at which the part begins.
    """
    return f"output of {key} at {offset}"


async def run(client: AsyncClient, name: str, command: Sequence[str], write: Callable[[bytes], None]) -> int:
    """Run `command` for the service `name`, pass its output to `write`, and return its exit status. Cancelling the call
    stops the command. Raises NotFound, JobFailed, CannotDecrypt.
    """
    host, release = await _choose_host(client, validate_service_name(name))
    private_key = PrivateKey()
    key = f"{name}/run-{uuid.uuid4().hex[:12]}"
    table = job_requests_table(client)
    request = JobRequest(host, release, tuple(command), private_key.public)
    loop = asyncio.get_running_loop()

    async with client.lease(_REQUEST_LEASE_S) as lease, client.watch(statuses_table(client).key(host)) as changes:
        await table.put(key, request, lease=lease.id)
        start_by = loop.time() + _START_TIMEOUT_S
        while True:
            entry = await statuses_table(client).get(host)
            job = (HostStatus() if entry is None else entry.row).jobs.get(key)
            if job is not None and job.offset == request.received:
                output = private_key.open(job.output, output_seal_context(key, job.offset)) if job.output else b""
                write(output)
                if job.problem:
                    raise JobFailed(f"the command on {host!r} {job.problem}")
                if job.code is not None:
                    return job.code
                if output:
                    request = msgspec.structs.replace(request, received=request.received + len(output))
                    await table.put(key, request, lease=lease.id)

            if await hosts_table(client).get(host) is None:
                raise JobFailed(f"the agent of {host!r} is not alive any more; the command may or may not have run")
            if job is None and loop.time() >= start_by:
                raise JobFailed(
                    f"{host!r} has not started the command within {_START_TIMEOUT_S:g} s; see its agent's log"
                )

            with suppress(TimeoutError):
                async with asyncio.timeout(limits.FLEET_LEASE_S / 2):
                    await anext(changes)


async def _choose_host(client: AsyncClient, name: str) -> tuple[str, int]:
    """Pick a host that has prepared the serving release; return it and the release's number."""
    rollout = await rollouts_table(client).get(name)
    if await services_table(client).get(name) is None or rollout is None or not rollout.row.good:
        raise NotFound(f"no release of {name!r} is complete: deploy it first")

    alive = {entry.key async for entry in hosts_table(client).scan()}
    good = rollout.row.good
    hosts = [
        host
        for host, status in (await find_statuses(client)).items()
        if host in alive and status.prepared.get(f"{name}/{good}") == ""
    ]
    if not hosts:
        raise NotFound(f"no host runs release {good} of {name!r}: see 'kv deploy status'")
    return random.choice(hosts), good
