"""Webhook faults: kill, pause or partition the webhook receiver, or kill the agent that delivers events to it."""

import asyncio
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from kvcluster.link import Link
from kvcluster.topology import HOST, free_ports
from kvjepsen.nemesis.fault import LONG_DURATION_S, Fault, FaultContext, Injection
from kvjepsen.programs import receiver
from kvjepsen.programs.receiver import Receiver
from kvjepsen.run.capabilities import Requirement

_AGENT_CONFIG: Final = f'[agent]\nname = "webhooks"\naddress = "{HOST}"\nlisten = "{HOST}:0"\nevents = true\n'
_CONFIG_FILE: Final = "agent.toml"
_DELIVERIES_FILE: Final = "came.jsonl"
_RESPONSE_S_MAX: Final = 0.3

# After the leading agent is killed, nothing is sent until its lease expires. So most faults hit the receiver.
_KILL_AGENT_PROBABILITY: Final = 0.15


class WebhookFault(Fault):
    """Disrupts webhook delivery: kills, pauses or disconnects the receiver, or kills the agent that sends to it.

    The agent and the receiver run for the whole run, and the receiver is behind a proxy.
    """

    name = "webhook"
    needs = Fault.needs | {Requirement.LINUX, Requirement.PLATFORM}
    title = "the receiver of webhooks is killed, stopped or cut off, or the agent that sends to it is killed"
    nodes_min = 1
    duration_s = LONG_DURATION_S
    workload = "events"
    _home: Path
    _port: int
    _link: Link
    _receiver: subprocess.Popen[bytes]
    _agent: subprocess.Popen[bytes]

    @asynccontextmanager
    async def prepare(self, context: FaultContext) -> AsyncIterator[None]:
        home = context.cluster.topology.directory.parent / "webhooks"
        home.mkdir()
        (home / _CONFIG_FILE).write_text(_AGENT_CONFIG)
        self._home = home

        (self._port,) = free_ports(1)
        self._link = Link((HOST, 0), (HOST, self._port))
        await self._link.start()
        self._receiver = self._start_receiver()
        self._agent = self._start_agent(context)
        context.receiver = Receiver(f"http://{HOST}:{self._link.port}", home / _DELIVERIES_FILE)

        try:
            yield
        finally:
            for process in (self._agent, self._receiver):
                await _kill(process)
            await self._link.close()

    def _start_receiver(self) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", receiver.PROGRAM, str(self._port), str(self._home / _DELIVERIES_FILE)]
        with (self._home / "receiver.log").open("ab") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)

    def _start_agent(self, context: FaultContext) -> subprocess.Popen[bytes]:
        return context.cluster.spawn(["agent", "--config", _CONFIG_FILE], self._home)

    @asynccontextmanager
    async def inject(self, context: FaultContext) -> AsyncIterator[Injection]:
        if context.rng.random() < _KILL_AGENT_PROBABILITY:
            await _kill(self._agent)
            try:
                yield Injection([], "the agent is killed", [f"process {self._agent.pid} of the agent has ended"])
            finally:
                self._agent = self._start_agent(context)
            return

        method = context.rng.choice(("killed", "stopped", "cut off"))
        injection = Injection([], f"the receiver is {method}")
        try:
            if method == "killed":
                await _kill(self._receiver)
            elif method == "stopped":
                self._receiver.send_signal(signal.SIGSTOP)
            else:
                cut_off = context.rng.choice((self._link.reset, self._link.stall))
                cut_off()
            if not await self._receiver_responds():
                injection.effects.append("the receiver did not answer")
            yield injection
        finally:
            self._link.heal()
            self._receiver.send_signal(signal.SIGCONT)
            if method == "killed":
                self._receiver = self._start_receiver()

    async def _receiver_responds(self) -> bool:
        """Whether the receiver responds to a request at all."""
        try:
            async with asyncio.timeout(_RESPONSE_S_MAX):
                reader, writer = await asyncio.open_connection(HOST, self._link.port)
                try:
                    writer.write(b"GET / HTTP/1.0\r\n\r\n")
                    return bool(await reader.read(1))
                finally:
                    writer.close()
        except OSError, TimeoutError:
            return False


async def _kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    await asyncio.to_thread(process.wait)
