"""Running etcdctl."""

import asyncio
import os
import shutil

ETCDCTL = shutil.which("etcdctl")


class AsyncEtcdctl:
    """Runs etcdctl against one etcd endpoint."""

    def __init__(self, endpoint: str) -> None:
        self._env = {"PATH": os.environ["PATH"], "ETCDCTL_API": "3", "ETCDCTL_ENDPOINTS": endpoint}

    async def start(self, *args: str) -> asyncio.subprocess.Process:
        pipe = asyncio.subprocess.PIPE
        return await asyncio.create_subprocess_exec(
            str(ETCDCTL), *args, env=self._env, stdin=pipe, stdout=pipe, stderr=pipe
        )

    async def __call__(self, *args: str, stdin: str = "") -> str:
        """Return the output. If etcdctl fails, fail with its error message."""
        process = await self.start(*args)
        async with asyncio.timeout(10):
            out, err = await process.communicate(stdin.encode())
        assert process.returncode == 0, err.decode()
        return out.decode()
