"""`kv` bound to the endpoints of one cluster."""

import io
import json
import subprocess
import sys
from typing import Any

import pytest

from kvcli.main import run
from tests.support.commands import environment

Captured = pytest.CaptureFixture[bytes]


class Kv:
    """Runs `kv` in this process and checks its exit code. `start` runs a long-lived command as a subprocess."""

    def __init__(self, endpoints: list[str], monkeypatch: pytest.MonkeyPatch, captured: Captured) -> None:
        self._env = {**environment(), "KV_ENDPOINTS": ",".join(endpoints), "KV_TIMEOUT": "20"}
        for name in ("KV_ENDPOINTS", "KV_TIMEOUT"):
            monkeypatch.setenv(name, self._env[name])
        self.output: list[bytes] = []
        """Everything that the command has printed, messages included."""
        self._monkeypatch = monkeypatch
        self._captured = captured

    def __call__(self, *arguments: str, stdin: str = "", code: int = 0) -> str:
        self._monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin.encode())))
        exit_code = run(arguments)
        captured = self._captured.readouterr()
        self.output += [captured.out, captured.err]
        assert exit_code == code, (arguments, captured)
        return captured.out.decode()

    def exit_code(self, *arguments: str) -> int:
        """Run a command and return its exit code without checking it."""
        exit_code = run(arguments)
        self._captured.readouterr()
        return exit_code

    def json(self, *arguments: str, stdin: str = "", code: int = 0) -> Any:
        return json.loads(self(*arguments, "-o", "json", stdin=stdin, code=code))

    def start(self, *arguments: str, stdin: int | None = None) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-m", "kvcli", *arguments],
            env=self._env,
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
