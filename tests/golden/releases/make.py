"""Makes the test data of a release: data directories and backups, and what the release itself says is in them.

    python tests/golden/releases/make.py KV FOLDER

KV is the `kv` of the release, installed with the extra `encryption`; FOLDER is new, and named after the release:
tests/golden/releases/0.1.0. Every folder beside this file is opened and compared by test_stored_by_releases.py and
test_frames_of_releases.py, so a new release needs no new test. Made once, when the release is, and never again: what
matters is what that very version wrote.

Nodes run on free ports of the loopback interface, and are driven by sockets alone; nothing of the project is imported
but by the Python of KV, for frames.json (see frames.py). Of each directory NAME there are:

    NAME.tar.xz     `n1`, and `n2` and `n3` if it is a cluster's, as the processes left them. Needs GNU cp and tar
    NAME.json       what a node answered just before (`contents`), and when; requests that must get the same answer
                    again (`repeats`); what no leader had yet (`pending`); Redis commands with their replies (`redis`);
                    remaining times to live (`pttls`)
    NAME.kvsnap     a backup, and beside it in NAME.kvsnap.json what the store held then

`encrypted-*` are encrypted by the keys in keys-of-tests, which protect nothing.
"""

import base64
import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import quote

KEYS = "keys-of-tests"
PASSWORD = "a password of tests"
PATIENCE_S = 30.0
LONG_S = 300 * 86_400
SHOWN_CHARS_MAX = 120
AGE_S = 4  # of times to live, when they are stored
STEP_S = 32  # after so long a stop, log time steps


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def key_line(number: int) -> str:
    """A line of a key file."""
    return f"{number} {b64(hashlib.sha256(b'key %d of tests' % number).digest())}\n"


def until(holds, what: str):
    """What `holds` gives, once that is something."""
    deadline = time.monotonic() + PATIENCE_S
    while not (found := holds()):
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.02)
    return found


class Door:
    """The HTTP API of one node."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.token: str | None = None

    def open(self, method: str, path: str, body: bytes | None = None, headers=None):
        """The answer, to be read and closed."""
        allowed = {} if self.token is None else {"Authorization": f"Bearer {self.token}"}
        request = urllib.request.Request(self.url + path, body, allowed | (headers or {}), method=method)
        try:
            return urllib.request.urlopen(request, timeout=PATIENCE_S)
        except urllib.error.HTTPError as refused:
            return refused

    def ask(self, method: str, path: str, body=None, headers=None):
        """Status and JSON of the answer. A body that is not bytes goes as JSON."""
        if body is not None and not isinstance(body, bytes):
            body, headers = json.dumps(body).encode(), {"Content-Type": "application/json", **(headers or {})}
        with self.open(method, path, body, headers) as answer:
            data = answer.read()
            return answer.status, json.loads(data) if data else None

    def __call__(self, method: str, path: str, body=None, headers=None):
        """The answer to a request that must succeed."""
        status, answer = self.ask(method, path, body, headers)
        if status >= 300:
            raise RuntimeError(f"{method} {path}: {status} {answer}")
        return answer

    def log_in(self) -> None:
        """Come as root from now on, by its password."""
        self.token = self("POST", "/v1/auth/token", {"user": "root", "password": PASSWORD})["token"]

    def ready(self) -> bool:
        """Whether the node serves."""
        try:
            with self.open("GET", "/readyz") as answer:
                return answer.status == 200
        except OSError:
            return False


def redis(port: int, commands: list) -> list:
    """[command, its reply as Latin-1 text] for each of `commands`, whose words are separated by spaces."""
    end = b"$3\r\nend\r\n"
    replies = []
    with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as connection:
        for command in commands:
            connection.sendall(f"{command}\r\nECHO end\r\n".encode())
            reply = b""
            while not reply.endswith(end):
                if not (data := connection.recv(1 << 16)):
                    raise ConnectionError(command)
                reply += data
            if reply.startswith(b"-"):
                raise RuntimeError(f"{command}: {reply!r}")
            replies.append([command, reply.removesuffix(end).decode("latin-1")])
    return replies


def write_collections(port: int, part: str) -> list:
    """Writes every type of the Redis protocol. Returns the commands that read them."""
    writes = [
        f"RPUSH list-{part} a b c a",
        f"LMOVE list-{part} shared-list LEFT RIGHT",
        f"HSET hash-{part} field value count 1",
        f"HINCRBY hash-{part} count 2",
        f"EXPIRE hash-{part} {LONG_S}",
        f"SADD set-{part} a b c",
        f"SREM set-{part} b",
        f"ZADD sorted-{part} 1.5 a -inf b 1e30 c",
        f"RPUSH deleted-{part} a",
        f"DEL deleted-{part}",
        "SELECT 3",
        f"RPUSH list-{part} in-another-database",
    ]
    redis(port, writes)
    return [
        "SELECT 0",
        f"LRANGE list-{part} 0 -1",
        "LRANGE shared-list 0 -1",
        f"HMGET hash-{part} field count",
        f"EXPIRE hash-{part} 1 NX",  # 0, since it has a time to live
        f"SMISMEMBER set-{part} a b c",
        f"ZRANGE sorted-{part} 0 -1 WITHSCORES",
        f"TYPE deleted-{part}",
        "SELECT 3",
        f"LRANGE list-{part} 0 -1",
    ]


def write_times_to_live(port: int, part: str) -> list:
    """Gives every type a time to live. Returns the commands that read them."""
    strings = [f"SET string-{part} v EX {LONG_S}", "SELECT 2", f"SET string-{part} v EX {LONG_S}"]
    others = {"list": "RPUSH {} a", "hash": "HSET {} f v", "set": "SADD {} m", "sorted": "ZADD {} 1 m"}
    others["stream"] = "XADD {} * f v"
    names = {f"{kind}-{part}": write for kind, write in others.items()}
    redis(
        port,
        strings + [each for name, write in names.items() for each in (write.format(name), f"EXPIRE {name} {LONG_S}")],
    )
    return ["SELECT 0", f"PTTL string-{part}", "SELECT 2", *(f"PTTL {name}" for name in (f"string-{part}", *names))]


def short(answer):
    """The same, with a digest in place of each long text."""
    if isinstance(answer, dict):
        return {name: short(value) for name, value in answer.items()}
    if isinstance(answer, list):
        return [short(value) for value in answer]
    if isinstance(answer, str) and len(answer) > SHOWN_CHARS_MAX:
        return f"{len(answer)} characters, sha256 {hashlib.sha256(answer.encode()).hexdigest()}"
    return answer


def lasting(answer: dict) -> dict:
    """What must be the same in the answer to a repetition: not who has it by then, nor words for people."""
    changing = ("acked", "missing", "leader", "request_id", "title", "detail")
    return {name: value for name, value in answer.items() if name not in changing}


def changes(door: Door, after: int, upto: int) -> list:
    """The history: every change of the revisions behind `after`, with the record before it."""
    found = []
    with door.open("GET", f"/v1/watch?prefix=&from={after + 1}&previous=true") as stream:
        event: dict = {}
        for line in stream:
            name, _, value = line.decode().rstrip("\n").partition(": ")
            if name:
                event[name] = json.loads(value) if name == "data" else value
                continue
            if event.get("event") in ("put", "delete") and event["data"]["mod_revision"] <= upto:
                found.append([event["event"], event["data"]])
            elif event.get("event") not in ("put", "delete", "progress", None):
                raise RuntimeError(f"the watch ended: {event}")
            if event.get("event") == "progress" and event["data"]["revision"] >= upto:
                return found
            if int(event.get("id", 0)) >= upto:
                return found
            event = {}
    raise RuntimeError("the watch ended")


def contents(door: Door, compacted: int, revision: int, *, history: bool = True, receipts=()) -> dict:
    """All that the API tells of the store at `revision`, and of its history since `compacted`."""
    page = "/v1/kv?prefix=&limit=10000"
    leases = [door("GET", f"/v1/leases/{lease}") for lease in door("GET", "/v1/leases")["leases"]]
    for lease in leases:
        del lease["remaining_seconds"]  # runs again from the start of the node
    users = [door("GET", f"/v1/auth/users/{quote(user['name'])}") for user in door("GET", "/v1/auth/users")["users"]]
    roles = [door("GET", f"/v1/auth/roles/{quote(role['name'])}") for role in door("GET", "/v1/auth/roles")["roles"]]
    told = {
        "records": door("GET", f"{page}&revision={revision}" if history else page)["records"],
        "leases": leases,
        "settings": {name: row["value"] for name, row in door("GET", "/v1/settings")["settings"].items()},
        "streams": [stream(door, each["stream"]) for each in door("GET", "/v1/streams?prefix=")["streams"]],
        "auth_enabled": door("GET", "/v1/auth")["enabled"],
        "users": users,
        "roles": roles,
        "receipts": [door("GET", f"/v1/receipts/{receipt}") for receipt in receipts],
    }
    if history:
        older = (compacted, (compacted + revision) // 2)
        told["older"] = [[at, door("GET", f"{page}&revision={at}")["records"]] for at in older]
        told["changes"] = changes(door, compacted, revision)
        told["forgotten"] = door.ask("GET", f"{page}&revision={compacted - 1}")[0]
    return short(told)


def stream(door: Door, name: str) -> list:
    """What is known of a stream, and its events."""
    at = f"/v1/streams/{quote(name, safe='')}"
    about = door("GET", f"{at}/info")
    for group in about["groups"]:
        for consumer in group["consumers"]:
            del consumer["idle_seconds"]
    return [about, door("GET", f"{at}?limit=1000")]


class Node:
    """A process of the release."""

    def __init__(self, kv: str, home: Path, name: str, ports: dict, settings: list) -> None:
        self.door = Door(f"http://127.0.0.1:{ports[name][0]}")
        self.home, self.name = home, name
        peers = [f"--peer={other}=127.0.0.1:{peer}" for other, (_, peer) in ports.items() if other != name]
        listen = [f"--listen=127.0.0.1:{ports[name][0]}", f"--listen-peer=127.0.0.1:{ports[name][1]}"]
        self._command = [kv, "serve", f"--name={name}", f"--data-dir={home / name}", *listen, *peers, *settings]

    def start(self) -> None:
        """Without waiting for anything."""
        env = {name: value for name, value in os.environ.items() if not name.startswith("KV_")}
        with (self.home / f"{self.name}.log").open("ab") as log:
            self.process = subprocess.Popen(self._command, env=env, stderr=log)

    def stop(self, how: int = signal.SIGTERM) -> None:
        """Wait for the end, too. Harmless when repeated."""
        if self.process.poll() is None:
            self.process.send_signal(how)
        self.process.wait(PATIENCE_S)


def free_ports(names: list) -> dict:
    """Name -> two ports of the loopback interface that nobody uses."""
    with ExitStack() as held:
        sockets = [held.enter_context(socket.socket()) for _ in range(2 * len(names))]
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        ports = [each.getsockname()[1] for each in sockets]
    return {name: (ports[2 * at], ports[2 * at + 1]) for at, name in enumerate(names)}


class Writer:
    """Writes a bit of everything, and keeps what must be answered the same when it is sent again."""

    def __init__(self, door: Door) -> None:
        self.door = door
        self.session = door("POST", "/v1/sessions")["session"]
        self.sequence = 0
        self.repeats: list = []
        self.receipts: list = []

    def named(self, method: str, path: str, body=None, *, session: bool = False, **headers: str) -> None:
        """A write with a name of its own."""
        if session:
            self.sequence += 1
            headers["KV-Session"] = f"{self.session}/{self.sequence}/1"
        else:
            headers["Idempotency-Key"] = f"order {len(self.repeats)}"
        if isinstance(body, dict):
            body, headers["Content-Type"] = json.dumps(body).encode(), "application/json"
        status, answer = self.door.ask(method, path, body, headers)
        self.repeats.append([method, path, b64(body or b""), headers, status, lasting(answer)])

    def at_one(self, method: str, path: str, body: bytes | None = None, **headers: str) -> None:
        """A write at level ONE."""
        self.receipts.append(self.door(method, f"{path}?level=one", body, headers)["receipt"])

    def settle(self) -> None:
        """Wait until the cluster has what was written at level ONE."""
        for receipt in self.receipts:
            until(lambda at=receipt: self.door("GET", f"/v1/receipts/{at}")["state"] != "pending", receipt)

    def write(self, part: str) -> None:
        """Everything there is; the second time also over what the first has left."""
        door, at = self.door, f"/v1/kv/{part}"
        every = bytes(range(256))
        door("PUT", "/v1/kv/shared", part.encode())
        for path, value in (
            (f"{at}/text", "grün".encode()),
            (f"{at}/binary", every),
            (f"{at}/long", every * 8),
            (f"{at}/empty", b""),
            (f"/v1/kv/%FF%00{part}%2F..%2F", b"a key of bytes"),
            (f"{at}/gone", b"deleted below"),
            (f"{at}/back", b"deleted and written again"),
        ):
            door("PUT", path, value)
        door("DELETE", f"{at}/gone")
        door("DELETE", f"{at}/back")
        door("PUT", f"{at}/back", b"second life")
        lease, ended = (door("POST", "/v1/leases", {"ttl_seconds": LONG_S + more})["id"] for more in (0, 0.5))
        door("PUT", f"{at}/leased?lease={lease}", b"goes with its lease")
        soon = door("POST", "/v1/leases", {"ttl_seconds": 1})["id"]
        door("PUT", f"{at}/expired?lease={soon}", b"gone in a second")
        door("PUT", f"{at}/ended?lease={ended}", b"went with its lease")
        door("DELETE", f"/v1/leases/{ended}")
        swap = {
            "compare": [{"key": "shared", "target": "value", "to": part}],
            "then": [
                {"op": "get", "key": f"{part}/text"},
                {"op": "range", "prefix": part, "limit": 2},
                {"op": "put", "key": f"{part}/txn", "value": "then", "lease": lease},
                {"op": "delete", "key": f"{part}/empty"},
            ],
            "else": [{"op": "put", "key": f"{part}/txn", "value": "else"}],
        }
        for session in (True, False):
            self.named("PUT", f"{at}/once", b"by a name", session=session)
            self.named("PUT", f"{at}/once", b"refused", session=session, **{"If-None-Match": "*"})
            self.named("POST", "/v1/txn", swap, session=session)
            self.named("DELETE", f"/v1/kv?prefix={part}/back", session=session)
            self.named("POST", "/v1/leases", {"ttl_seconds": LONG_S}, session=session)
        door("DELETE", f"/v1/sessions/{door('POST', '/v1/sessions')['session']}")
        for name, verb in (("reader", "read"), ("writer", "write")):
            door("POST", "/v1/auth/roles", {"name": f"{name}-{part}"})
            door("POST", f"/v1/auth/roles/{name}-{part}/grant", {"verbs": [verb, "watch"], "prefix": part})
        door("POST", f"/v1/auth/roles/reader-{part}/grant", {"verbs": ["read"], "start": "a", "end": "b"})
        door("POST", f"/v1/auth/roles/reader-{part}/revoke", {"verbs": ["watch"], "prefix": part})
        door("POST", "/v1/auth/users", {"name": f"user-{part}", "password": PASSWORD})
        door("POST", f"/v1/auth/users/user-{part}/grant", {"role": f"reader-{part}"})
        door("PUT", "/v1/settings/history_revisions_max", {"value": 40_000 + len(self.repeats)})
        events = f"/v1/streams/orders-{part}"
        for number in range(4):
            door("POST", events, {"fields": {"order": str(number), "part": part}})
        self.named("POST", events, {"fields": {"order": "by a name"}})
        door("PUT", f"{events}/bounds", {"events": 100, "seconds": LONG_S})
        door("POST", f"{events}/groups", {"group": "billing", "after": "0"})
        given = door("POST", f"{events}/consume", {"group": "billing", "consumer": "b1", "limit": 3})["events"]
        door("POST", f"{events}/acknowledge", {"group": "billing", "ids": [given[0]["id"]]})
        self.at_one("PUT", f"{at}/one", b"at level one")
        self.at_one("PUT", f"{at}/one-once", b"by a name", **{"Idempotency-Key": f"one {part}"})
        self.at_one("DELETE", f"{at}/text")
        self.settle()
        until(lambda: door.ask("GET", f"/v1/leases/{soon}")[0] == 404, "a lease does not end")

    def told(self, compacted: int) -> dict:
        """What the store holds now, and what has to be answered as before."""
        revision = self.door("PUT", "/v1/kv/last", b"of all")["revision"]
        return {
            "now_ms": time.time_ns() // 1_000_000,
            "compacted": compacted,
            "revision": revision,
            "receipts": self.receipts,
            "repeats": self.repeats,
            "contents": contents(self.door, compacted, revision, receipts=self.receipts),
            "pending": [],
        }


class Maker:
    """Writes FOLDER."""

    def __init__(self, kv: str, folder: Path, scratch: Path) -> None:
        self.kv, self.folder, self.scratch = kv, folder, scratch

    def keep(self, name: str, told: dict) -> None:
        """The directories of `name`, as they are, and what is in them."""
        home = self.scratch / name
        nodes = sorted(path.name for path in home.iterdir() if path.is_dir())
        archive = self.folder / f"{name}.tar.xz"
        options = ["--sparse", "--owner=0", "--group=0", "--numeric-owner", "--format=gnu"]
        with tempfile.TemporaryDirectory(dir=self.scratch) as kept:
            # Nodes reserve room for their logs: with holes there, nobody has to write it out again.
            subprocess.run(["cp", "-a", "--sparse=always", *(home / node for node in nodes), kept], check=True)
            subprocess.run(["tar", *options, "-C", kept, "-cJf", archive, *nodes], check=True)
        self.write(f"{name}.json", told)
        print(f"{name}: {len(nodes)} nodes, revision {told['revision']}, {archive.stat().st_size:,} bytes")

    def write(self, name: str, told) -> None:
        """One line for each member."""
        lines = [f"{json.dumps(member)}: {json.dumps(value)}" for member, value in told.items()]
        (self.folder / name).write_text("{\n" + ",\n".join(lines) + "\n}\n")

    def backup(self, name: str, door: Door, told: dict, settings: list) -> None:
        """By the command, as people make them."""
        file = str(self.folder / f"{name}.kvsnap")
        kv = [self.kv, "--endpoints", door.url, "-o", "json", "snapshot"]
        subprocess.run([*kv, "save", file], check=True, stdout=subprocess.DEVNULL)
        verified = subprocess.run([*kv, "verify", file, *settings], check=True, stdout=subprocess.PIPE)
        told["verified"] = {name: value for name, value in json.loads(verified.stdout).items() if name != "file"}
        self.write(f"{name}.kvsnap.json", told)

    def nodes(self, held: ExitStack, name: str, count: int, settings: list) -> list:
        """New nodes, all ready."""
        home = self.scratch / name
        home.mkdir()
        ports = free_ports([f"n{number + 1}" for number in range(count)])
        nodes = [Node(self.kv, home, each, ports, settings) for each in ports]
        self.start(held, nodes)
        return nodes

    def start(self, held: ExitStack, nodes: list) -> None:
        """Start all, and wait until all are ready."""
        for node in nodes:
            node.start()
            held.callback(node.stop, signal.SIGKILL)
        for node in nodes:
            until(node.door.ready, f"{node.name} is not ready: {node.home}")

    def journal(self, prefix: str, settings: list) -> None:
        """One node whose log begins at the beginning: no snapshot."""
        with ExitStack() as held:
            (node,) = self.nodes(held, f"{prefix}journal", 1, settings)
            writer = Writer(node.door)
            writer.write("1")
            compacted = node.door("PUT", "/v1/kv/shared", b"last before")["revision"]
            node.door("POST", "/v1/compact", {"revision": compacted})
            writer.write("2")
            told = writer.told(compacted)
            node.stop()
            self.keep(f"{prefix}journal", told)

    def snapshot(self, prefix: str, settings: list, keys: Path | None) -> None:
        """One node with a snapshot, log behind it, and auth enabled; a backup; and with another key, if it has some."""
        name = f"{prefix}snapshot"
        with ExitStack() as held:
            (node,) = self.nodes(held, name, 1, settings)
            door = node.door
            writer = Writer(door)
            writer.write("1")
            compacted = door("PUT", "/v1/kv/shared", b"last before")["revision"]
            door("POST", "/v1/compact", {"revision": compacted})
            self.backup(name, door, writer.told(compacted), settings)
            writer.write("2")
            door("POST", "/v1/auth/enable", {"password": PASSWORD})
            door.log_in()
            told = writer.told(compacted) | {"token": door.token}
            node.stop()
            self.keep(name, told)
            if keys is None:
                return
            self.start(held, [node])
            give_keys(keys, 2, 1)
            node.process.send_signal(signal.SIGHUP)
            until(lambda: files_by_key(door).get("2"), "no file by the new key")
            told = writer.told(compacted) | {"token": door.token}
            if len(files_by_key(door)) != 2:
                raise RuntimeError("the files by the old key are gone already")
            node.stop(signal.SIGKILL)
            (self.scratch / name).rename(self.scratch / f"{prefix}rotated")
            self.keep(f"{prefix}rotated", told)
            give_keys(keys, 1)

    def collections(self) -> None:
        """One node at feature level 7. Its snapshot and the log after it each have collections, a large transaction and
        a step of log time.
        """
        redis_port, etcd_port = free_ports(["n1"])["n1"]
        listen = [f"--listen-redis=127.0.0.1:{redis_port}", f"--listen-etcd=127.0.0.1:{etcd_port}"]
        with ExitStack() as held:
            (node,) = self.nodes(held, "collections", 1, listen)
            door, etcd, reads = node.door, Door(f"http://127.0.0.1:{etcd_port}"), []
            writer = Writer(door)
            compacted = [door("PUT", "/v1/kv/shared", b"first")["revision"] for _ in range(2)][-1]
            door("POST", "/v1/compact", {"revision": compacted})
            for part in "12":
                writer.named("PUT", f"/v1/kv/{part}/once", b"before a step")
                reads += write_collections(redis_port, part)
                large = {"key": b64(f"{part}/large".encode()), "value": b64(bytes(1_200_000))}
                etcd("POST", "/v3/kv/txn", {"success": [{"request_put": large}]})
                node.stop()
                time.sleep(STEP_S)
                self.start(held, [node])
                door("PUT", f"/v1/kv/{part}/later", b"after a step")
                if part == "1":
                    with door.open("GET", "/v1/snapshot") as backup:
                        backup.read()
            if (node.home / "n1.log").read_text().count("log_time_stepped") != 2:
                raise RuntimeError("log time has not stepped twice")
            told = writer.told(compacted) | {"redis": redis(redis_port, reads)}
            node.stop()
            self.keep("collections", told)

    def expiring(self) -> None:
        """One node whose snapshot, and the log after it, have running times to live and a restart; and its backup."""
        (redis_port, _) = free_ports(["n1"])["n1"]
        with ExitStack() as held:
            (node,) = self.nodes(held, "expiring", 1, [f"--listen-redis=127.0.0.1:{redis_port}"])
            door, reads = node.door, []
            writer = Writer(door)
            compacted = [door("PUT", "/v1/kv/shared", b"first")["revision"] for _ in range(2)][-1]
            door("POST", "/v1/compact", {"revision": compacted})
            for part in "12":
                reads += write_times_to_live(redis_port, part)
                lease = door("POST", "/v1/leases", {"ttl_seconds": LONG_S})["id"]
                door("PUT", f"/v1/kv/{part}/leased?lease={lease}", b"goes with its lease")
                door("POST", "/v1/leases/keepalive", {"ids": [lease]})
                door("PUT", f"/v1/kv/{part}/own?ttl_seconds={LONG_S}", b"has a lease of its own")
                redis(redis_port, [f"SET expired-{part} v PX 1000"])
                node.stop()
                self.start(held, [node])
                time.sleep(AGE_S)
                told = writer.told(compacted) | {"pttls": redis(redis_port, reads)}
                if part == "1":
                    self.backup("expiring", door, told, [])
            node.stop()
            self.keep("expiring", told)

    def cluster(self, prefix: str, settings: list) -> None:
        """Three nodes that were stopped; and the same with writes at level ONE that only one of them has."""
        with ExitStack() as held:
            nodes = self.nodes(held, f"{prefix}cluster", 3, settings)
            door = nodes[0].door
            writer = Writer(door)
            writer.write("1")
            compacted = door("PUT", "/v1/kv/shared", b"last before")["revision"]
            door("POST", "/v1/compact", {"revision": compacted})
            with door.open("GET", "/v1/snapshot") as backup:  # leaves a snapshot on the node that is asked
                backup.read()
            writer.write("2")
            told = writer.told(compacted)
            for node in nodes:
                node.stop()
            self.keep(f"{prefix}cluster", told)

            self.start(held, nodes)
            for node in nodes[1:]:
                node.stop()
            for key, value, name in (
                ("hinted", b"first", None),
                ("hinted", b"second", None),
                ("named", b"once", "hint"),
                ("2/binary", None, None),
                ("2/long", b"\x00\xff", None),
            ):
                headers = {} if name is None else {"Idempotency-Key": name}
                method = "DELETE" if value is None else "PUT"
                answer = door(method, f"/v1/kv/{quote(key)}?level=one", value, headers)
                if door("GET", f"/v1/receipts/{answer['receipt']}")["state"] != "pending":
                    raise RuntimeError("a leader had it already")
                told["pending"].append([key, None if value is None else b64(value), answer["receipt"]])
            nodes[0].stop(signal.SIGKILL)
            (self.scratch / f"{prefix}cluster").rename(self.scratch / f"{prefix}hinted")
            self.keep(f"{prefix}hinted", told | {"now_ms": time.time_ns() // 1_000_000})


def give_keys(path: Path, *numbers: int) -> None:
    """Put a new key file in the place of the old one."""
    new = path.with_suffix(".new")
    new.write_text("".join(map(key_line, numbers)))
    new.chmod(0o600)
    new.rename(path)


def files_by_key(door: Door) -> dict:
    """Number of a key -> how many files need it, of those that are needed."""
    with door.open("GET", "/metrics") as answer:
        lines = answer.read().decode().splitlines()
    found = [line.split('key="')[1].split('"} ') for line in lines if line.startswith("kv_encryption_files{")]
    return {key: float(files) for key, files in found if float(files)}


def main(kv: str, folder: Path) -> None:
    """Everything, in a folder that is not there yet."""
    folder.mkdir()
    kv = os.path.abspath(kv)
    frames = subprocess.run(
        [Path(kv).with_name("python"), Path(__file__).with_name("frames.py")], check=True, capture_output=True
    )
    (folder / "frames.json").write_bytes(frames.stdout)
    with tempfile.TemporaryDirectory() as scratch:
        maker = Maker(kv, folder, Path(scratch))
        keys = Path(scratch) / "keys"
        give_keys(keys, 1)
        for prefix, settings in (("", []), ("encrypted-", [f"--encryption-key-file={keys}"])):
            maker.journal(prefix, settings)
            maker.snapshot(prefix, settings, keys if prefix else None)
            maker.cluster(prefix, settings)
        maker.collections()
        maker.expiring()
    (folder / KEYS).write_text(key_line(2) + key_line(1))


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(sys.argv[1], Path(sys.argv[2]))
