"""Shell completion, and `kv shell` in interactive and scripted use, against an HTTP server with a store in memory."""

import asyncio
import os
import pty
import shutil
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

from kvcli.exit_codes import Exit
from kvstore.client import AsyncClient
from kvstore.http.server import HttpServer
from kvstore.telemetry.metrics import Metrics
from tests.support.commands import environment_with_kv
from tests.support.long_cases import long_except
from tests.support.servers.memory_store import MemoryStore

PATIENCE_S = 60.0
BASH_LINE = {"COMP_LINE": "kv get con", "COMP_REPLACED": "con"}


class ProgramRunner:
    """Starts programs in an environment where `kv` comes from this source tree and connects to the test server."""

    def __init__(self, endpoint: str, directory: Path) -> None:
        self.env = {
            **environment_with_kv(directory),
            "KV_ENDPOINTS": endpoint,
            "XDG_STATE_HOME": str(directory / "state"),
            "TERM": "xterm",
        }

    async def __call__(self, *words: str, stdin: bytes = b"", **env: str) -> tuple[int, str, str]:
        process = await asyncio.create_subprocess_exec(
            *words,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env={**self.env, **env},
        )
        async with asyncio.timeout(PATIENCE_S):
            out, err = await process.communicate(stdin)
        assert process.returncode is not None
        return process.returncode, out.decode(), err.decode()


@pytest.fixture
async def run(tmp_path: Path) -> AsyncIterator[ProgramRunner]:
    server = HttpServer(MemoryStore(), Metrics(), listen=("127.0.0.1", 0))
    await server.start()
    host, port = server.address
    programs = ProgramRunner(f"http://{host}:{port}", tmp_path)
    async with AsyncClient([f"http://{host}:{port}"]) as client:
        for key in (b"config/a", b"config/b", b"other"):
            await client.put(key, b"1")
    yield programs
    await server.close()


@pytest.mark.parametrize(
    ("shell", "expected"),
    [
        pytest.param("bash", ["plain,config/a", "plain,config/b"], id="bash"),
        pytest.param("zsh", ["plain", "config/a", "_", "plain", "config/b", "_"], id="zsh"),
        pytest.param("fish", ["plain,config/a", "plain,config/b"], id="fish"),
    ],
)
async def test_completions_use_the_format_of_each_shell(run: ProgramRunner, shell: str, expected: list[str]) -> None:
    words = {"COMP_WORDS": "kv get con", "COMP_CWORD": "con" if shell == "fish" else "2"}
    code, out, err = await run("kv", _KV_COMPLETE=f"{shell}_complete", **words, **BASH_LINE)
    assert (code, err) == (Exit.OK, "")
    assert [line for line in out.splitlines() if line] == expected


async def test_dead_cluster_gives_no_completions_and_no_error(run: ProgramRunner) -> None:
    words = BASH_LINE | {"KV_ENDPOINTS": "http://127.0.0.1:1"}
    code, out, err = await run("kv", _KV_COMPLETE="bash_complete", **words)
    assert (code, out.strip(), err) == (Exit.OK, "", "")


async def test_completion_never_prompts_for_a_password(run: ProgramRunner) -> None:
    words = BASH_LINE | {"KV_USER": "alice"}
    code, out, err = await run("kv", _KV_COMPLETE="bash_complete", **words)
    assert (code, err) == (Exit.OK, "")
    assert "config/a" in out  # auth is not enabled here, so anonymous clients may read


@pytest.mark.parametrize("before", long_except(["", "autoload -Uz compinit; compinit -D -i; "], [""]))
async def test_the_documented_line_for_zsh_registers_completion(
    run: ProgramRunner, tmp_path: Path, before: str
) -> None:
    if shutil.which("zsh") is None:
        pytest.skip("zsh is not installed")
    script = before + 'eval "$(kv completion zsh)"; print $_comps[kv]'
    assert await run("zsh", "-f", "-c", script, ZDOTDIR=str(tmp_path)) == (0, "_kv_completion\n", "")


async def test_fish_parses_its_completion_script(run: ProgramRunner) -> None:
    if shutil.which("fish") is None:
        pytest.skip("fish is not installed")
    code, out, _ = await run(
        "fish", "-N", "-c", "kv completion fish | source; complete -C 'kv get con'; complete -C 'kv lea'"
    )
    assert code == 0
    assert "config/a" in out
    assert "lease\tGrant, keep alive, revoke," in out


async def test_a_script_stops_at_the_first_line_that_fails(run: ProgramRunner) -> None:
    lines = b'put k "a b"\nget k\nget nothing\nput never here\n'
    code, out, err = await run("kv", "shell", stdin=lines)
    assert code == Exit.ABSENT
    assert out.splitlines()[1] == "a b"
    assert "line 3 failed with exit code 1; stopping" in err
    assert (await run("kv", "get", "never"))[0] == Exit.ABSENT

    assert (await run("kv", "shell", stdin=b".continue on\n" + lines))[0] == Exit.ABSENT
    assert (await run("kv", "get", "never"))[0] == Exit.OK


async def test_interactive_shell_completes_keeps_history_and_exits(run: ProgramRunner, tmp_path: Path) -> None:
    """Tab completes a key, the history keeps the lines that may be saved, and Ctrl-D exits."""
    pytest.importorskip("prompt_toolkit")
    controller, terminal = pty.openpty()
    process = await asyncio.create_subprocess_exec(
        "kv", "shell", stdin=terminal, stdout=terminal, stderr=terminal, env={**run.env, "NO_COLOR": "1"}
    )
    os.close(terminal)
    os.set_blocking(controller, False)
    seen = bytearray()
    loop = asyncio.get_running_loop()
    more = asyncio.Event()

    def read() -> None:
        try:
            seen.extend(os.read(controller, 65_536))
        except OSError:  # the other side is closed
            loop.remove_reader(controller)
        if b"\x1b[6n" in seen:
            os.write(controller, b"\x1b[1;1R")  # the reply to its query for the cursor position
            seen[:] = seen.replace(b"\x1b[6n", b"")
        more.set()

    async def read_until(text: bytes) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while text not in seen:
                more.clear()
                await more.wait()
        del seen[: seen.index(text) + len(text)]

    loop.add_reader(controller, read)
    try:
        await read_until(b"kv>")
        os.write(controller, b"put greeting hello\r")
        await read_until(b"acknowledged by")
        await read_until(b"kv>")

        os.write(controller, b"get gree\t")
        await read_until(b"ting")
        os.write(controller, b"\r")
        await read_until(b"hello")
        await read_until(b"kv>")

        os.write(controller, b"put secret/x 1\r")
        await read_until(b"acknowledged by")
        await read_until(b"kv>")
        os.write(controller, b"half a li\x03")
        await read_until(b"kv>")

        # The prompt may be a redraw of the old one, where Ctrl-D does nothing, so Ctrl-D is sent repeatedly.
        ended = asyncio.ensure_future(process.wait())
        async with asyncio.timeout(PATIENCE_S):
            while not ended.done():
                with suppress(OSError):  # it has just ended
                    os.write(controller, b"\x04")
                await asyncio.wait({ended}, timeout=0.5)
        assert ended.result() == Exit.OK
    finally:
        loop.remove_reader(controller)
        if process.returncode is None:
            process.kill()
            await process.wait()
        os.close(controller)

    history = (tmp_path / "state" / "kv" / "history").read_text()
    assert "+put greeting hello" in history
    assert "secret" not in history
    assert "half" not in history
