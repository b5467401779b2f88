"""Runs conversations `--first` up to `--last` of one protocol. Each is generated from the seed and its number alone.

    python -m tests.fuzz.worker peer --seed 1 --first 41000 --last 41001 < facts.json

The campaign writes `facts.json` beside its summary. Every second, the cumulative results are printed as a line of JSON;
the last line has "finished".
"""

import argparse
import asyncio
import dataclasses
import json
import random
import ssl
import sys
import time
from typing import Any, Final

import uvloop

from kvstore import limits
from kvstore.transport import framing
from kvstore.transport.messages import BadMessage
from tests.fuzz import requests
from tests.fuzz.attack import Script, Stats, run_script, to_json
from tests.fuzz.corpus import recorded_messages
from tests.fuzz.frames import CLOSED, LATE, REFUSED, TRUNCATED, ConversationGenerator, TargetInfo, frame, hello
from tests.fuzz.http2 import http2
from tests.fuzz.mutations import damaged

PROTOCOLS: Final = ("peer", "http", "redis", "etcd")
CONCURRENCY: Final = {"peer": 24, "http": 48, "redis": 24, "etcd": 24}
REPORT_INTERVAL_S: Final = 1.0


class PeerPortFuzzer:
    """Connects to the peer ports as several unknown peers ("strangers"), and answers the nodes that dial them back."""

    def __init__(self, facts: dict[str, Any], rng: random.Random) -> None:
        self.facts = facts
        self._rng = rng
        self.context = _context(facts["tls"]["stranger"]) if facts["tls"] else None
        self._server: asyncio.Server | None = None
        self.dial_backs = 0
        self._generators: list[tuple[int, ConversationGenerator]] = []
        self._free: asyncio.Queue[int] = asyncio.Queue()
        self._hello = b""

    async def start(self) -> None:
        """Listen at the address that the fuzzer's peers advertise."""
        self._server = await asyncio.start_server(self._answer_dial_back, "127.0.0.1", 0)
        port = self._server.sockets[0].getsockname()[1]

        facts = self.facts
        for stranger in (f"{facts['stranger']}-{number}" for number in range(facts["strangers"])):
            for name, peer_port in facts["peer_ports"].items():
                node_facts = TargetInfo(
                    name, facts["cluster_id"], facts["members"], facts["min_term"], stranger, f"127.0.0.1:{port}"
                )
                self._generators.append((peer_port, ConversationGenerator(recorded_messages(), node_facts)))
                self._free.put_nowait(len(self._generators) - 1)
                self._hello = framing.encode_greeting(hello(node_facts, self._rng))

    async def run_conversation(self, number: int, rng: random.Random, stats: Stats) -> None:
        """Run conversation `number`, under a peer name that is not connected to the target node.

        A second connection under the same name would close the first.
        """
        index = await self._free.get()
        try:
            port, generator = self._generators[index]
            generated = generator.conversation(rng)
            conversation = Script(
                generated.data,
                units=generated.mutated,
                ends=generated.ends,
                hold=generated.hold,
                closes=generated.ends in (TRUNCATED, CLOSED, REFUSED),
            )

            late = generated.ends == LATE
            started_at = time.monotonic()
            await run_script(conversation, port, number, stats, self.context)
            if late and time.monotonic() - started_at < limits.HANDSHAKE_S_MAX / 2:
                stats.record_anomaly(number, "the node did not wait for the rest of the hello")
        finally:
            self._free.put_nowait(index)

    async def _answer_dial_back(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer a node's connection with a damaged hello."""
        rng = self._rng
        valid = self._hello
        try:
            async with asyncio.timeout(5):
                await reader.read(4_096)
            kind = rng.randrange(4)
            self.dial_backs += 1
            if kind == 0:
                answer = damaged(rng, valid)
            elif kind == 1:
                answer = frame(damaged(rng, valid[9:]))
            elif kind == 2:
                answer = valid[: rng.randrange(len(valid))]
            else:
                answer = rng.randbytes(rng.randrange(200))
            writer.write(answer)
            await writer.drain()
        except OSError, TimeoutError, BadMessage:
            pass
        finally:
            writer.transport.abort()


class ClientPortFuzzer:
    """Connects to the HTTP, Redis or etcd ports."""

    def __init__(self, facts: dict[str, Any], protocol: str) -> None:
        self._ports = list(facts[f"{protocol}_ports"].values())
        self._token = facts["tokens"][protocol]
        self._make = {"http": requests.http, "redis": requests.redis, "etcd": http2}[protocol]
        self._context = _context(facts["tls"]["client"]) if facts["tls"] else None
        self.dial_backs = 0

    async def start(self) -> None:
        """Do nothing: client ports need no setup."""

    async def run_conversation(self, number: int, rng: random.Random, stats: Stats) -> None:
        """Run conversation `number`."""
        conversation = self._make(rng, self._token)
        if self._context is not None and conversation.disconnect_after_s is None:
            # TLS has no half-close, so the node would wait for more.
            conversation = dataclasses.replace(conversation, disconnect_after_s=requests.DISCONNECT_AFTER_S)
        await run_script(conversation, self._ports[number % len(self._ports)], number, stats, self._context)


def _context(facts: dict[str, str]) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=facts["ca"])
    context.check_hostname = False
    context.load_cert_chain(facts["cert"], facts["key"])
    return context


async def run(protocol: str, seed: int, first: int, last: int, facts: dict[str, Any]) -> Stats:
    """Run the conversations concurrently, and print the results."""
    stats = Stats()
    fuzzer = (
        PeerPortFuzzer(facts, random.Random(f"{seed}/answers"))
        if protocol == "peer"
        else ClientPortFuzzer(facts, protocol)
    )
    await fuzzer.start()
    numbers = iter(range(first, last))
    reported_at = time.monotonic()

    async def run_conversations() -> None:
        nonlocal reported_at
        for number in numbers:
            await fuzzer.run_conversation(number, random.Random(f"{seed}/{protocol}/{number}"), stats)
            if time.monotonic() - reported_at > REPORT_INTERVAL_S:
                reported_at = time.monotonic()
                print(json.dumps(to_json(stats)), flush=True)

    await asyncio.gather(*(run_conversations() for _ in range(CONCURRENCY[protocol])))
    print(json.dumps({**to_json(stats), "dial_backs": fuzzer.dial_backs, "finished": True}), flush=True)
    return stats


def main() -> int:
    """Return 1 if any conversation ended unexpectedly."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("protocol", choices=PROTOCOLS)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--last", type=int, required=True)
    options = parser.parse_args()

    stats = uvloop.run(run(options.protocol, options.seed, options.first, options.last, json.load(sys.stdin)))
    return 1 if stats.anomalies else 0


if __name__ == "__main__":
    sys.exit(main())
