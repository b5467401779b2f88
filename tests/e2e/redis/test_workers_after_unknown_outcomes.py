"""Job libraries stop at UNKNOWNOUTCOME, so their workers must get their reply or a closed connection in its place."""

import asyncio
import os
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.errors import DeadlineExceeded
from tests.support.programs.job_libraries import WORKERS, Application, install
from tests.support.servers.redis_server import TextRedisFixture

pytestmark = pytest.mark.long

# Both write every second or two while they are idle.
COMMANDS = {"celery": f"{WORKERS['celery']} --task-events", "rq": "rq worker --worker-ttl 16 --url {url}"}


@pytest.mark.parametrize("library", COMMANDS)
async def test_worker_survives_unknown_outcomes(library, tmp_path, monkeypatch):
    pytest.importorskip("lupa")
    programs = install(Path(os.environ.get("KV_TEST_JOBS") or tmp_path / "libraries"))
    if programs is None:
        pytest.skip("the job queue libraries could not be installed (cluster/install-extras.sh --jobs DIR)")
    failed_writes = []

    async def time_out(op, *, timeout_s, **_):
        await asyncio.sleep(timeout_s)
        failed_writes.append(op)
        raise DeadlineExceeded("the leader is gone")

    async def wait_until(condition):
        async with asyncio.timeout(120):
            while not condition():
                assert app.worker.poll() is None, app.log("worker")
                await asyncio.sleep(0.1)

    async with TextRedisFixture() as server:
        host, port = server.server.address
        with closing(Application(library, programs, f"redis://{host}:{port}/1", tmp_path / library)) as app:
            app.supervise(COMMANDS[library])
            await wait_until(lambda: server.server._services.blocked_clients)

            with monkeypatch.context() as outage:
                outage.setattr(server.store, "write", time_out)
                await wait_until(lambda: len(failed_writes) >= 3)

            app.produce(3, 0)
            await wait_until(lambda: len(app.jobs("ran")) == 3)
