"""A user's shell at a local cluster: it runs `kv` in this process, and follows the advice of a refusal."""

import json
import re
import shlex
from typing import NamedTuple

from kvcli import main

_EVAL = re.compile(r'eval "\$\((.*)\)"')


class Result(NamedTuple):
    code: int
    out: str
    err: str

    @property
    def advice(self):
        """The commands that a refusal in JSON mode advises."""
        last_line = self.err.rstrip().rpartition("\n")[2]
        return tuple(json.loads(last_line)["advice"]) if last_line.startswith("{") else ()


class Shell:
    def __init__(self, monkeypatch, capfd):
        self._monkeypatch = monkeypatch
        self._capfd = capfd
        self.transcript = []

    def run(self, line):
        """Run a `kv` command, or `eval "$(kv ...)"`."""
        evaluated = _EVAL.fullmatch(line)
        program, *arguments = shlex.split(evaluated[1] if evaluated else line)
        assert program == "kv", line

        result = Result(main.run(arguments), *self._capfd.readouterr())
        self.transcript.append(f"$ {line}\n{result.err}[exit {result.code}]")

        for assignment in result.out.splitlines() if evaluated else ():
            keyword, variable = shlex.split(assignment)
            assert keyword == "export", assignment
            self._monkeypatch.setenv(*variable.split("=", 1))
        return result

    def follow(self, advice, *, nested=False):
        """Run the advised commands. Each must succeed; with `nested`, after its own advice at the latest."""
        for line in advice:
            result = self.run(f"{line} -o json" if nested else line)
            if nested and result.advice:
                self.follow([*result.advice, line])
            else:
                assert result.code == 0, f"the advised command has failed: {line}"
