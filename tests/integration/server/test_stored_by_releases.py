"""Data directories and backups of earlier releases open intact. Their contents are compared with what each release
recorded (tests/golden/releases/make.py).
"""

import asyncio
import base64
import gc
import json
import sys
import tarfile
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvcli.main import run
from kvcluster.topology import free_ports
from kvstore.config import load
from kvstore.encryption.envelope import WrongKey
from kvstore.server import Server
from kvstore.testing.cluster import silence_logs
from kvstore.util.clock import SystemClock
from tests.golden.releases.make import AGE_S, KEYS, Door, contents, redis, until

RELEASES = Path(__file__).parents[2] / "golden" / "releases"
DIRECTORIES = sorted(path.with_name(path.name.removesuffix(".tar.xz")) for path in RELEASES.glob("*/*.tar.xz"))
BACKUPS = sorted(RELEASES.glob("*/*.kvsnap"))
YEARS_MS = 10 * 366 * 86_400_000


def named(path: Path) -> str:
    return f"{path.parent.name}-{path.name}"


def told_of(path: Path) -> dict[str, Any]:
    """The contents that the release recorded."""
    return json.loads(path.with_name(f"{path.name}.json").read_bytes())


@pytest.fixture(autouse=True)
def _process_as_it_was() -> Iterator[None]:
    """Restores the process-wide settings that a node changes."""
    threshold, interval = gc.get_threshold(), sys.getswitchinterval()
    silence_logs()
    yield
    gc.unfreeze()
    gc.set_threshold(*threshold)
    sys.setswitchinterval(interval)


def begin_at(now_ms: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Sets the clock of nodes started from now on to `now_ms`, because idempotency keys expire."""
    behind_ms = SystemClock().wall_ms() - now_ms

    class Clock(SystemClock):
        def wall_ms(self) -> int:
            return super().wall_ms() - behind_ms

    monkeypatch.setattr("kvstore.server.SystemClock", Clock)


def key_file(release: Path, home: Path, *numbers: str) -> str:
    """A node's key file with the keys of that release, or only those with these numbers."""
    path = home / KEYS
    lines = (release / KEYS).read_text().splitlines(keepends=True)
    path.write_text("".join(line for line in lines if not numbers or line.split()[0] in numbers))
    path.chmod(0o600)
    return str(path)


@asynccontextmanager
async def served(home: Path, **settings: Any) -> AsyncIterator[list[Door]]:
    """Runs the nodes whose directories are in `home` in this process, and yields once all are ready."""
    names = sorted(path.name for path in home.iterdir() if path.is_dir())
    ports = free_ports(2 * len(names))
    peers = {name: f"127.0.0.1:{port}" for name, port in zip(names, ports, strict=False)}
    async with AsyncExitStack() as running:
        for name, port in zip(names, ports[len(names) :], strict=True):
            others = [f"{other}={peer}" for other, peer in peers.items() if other != name]
            at = {"listen": f"127.0.0.1:{port}", "listen_peer": peers[name], "peers": others}
            server = Server(load({"name": name, "data_dir": str(home / name), **at, **settings}))
            running.push_async_callback(server.close)
            await server.start()
        servers = [Door(f"http://127.0.0.1:{port}") for port in ports[len(names) :]]
        await asyncio.to_thread(until, lambda: all(node.ready() for node in servers), "a node is not ready")
        yield servers


def assert_holds(found: Any, wanted: Any, at: str = "") -> None:
    """Everything in `wanted` is in `found`; objects may have gained fields."""
    if isinstance(wanted, dict):
        assert wanted.keys() <= found.keys(), at
        for name, value in wanted.items():
            assert_holds(found[name], value, f"{at}/{name}")
    elif isinstance(wanted, list):
        assert len(found) == len(wanted), (at, found, wanted)
        for number, value in enumerate(wanted):
            assert_holds(found[number], value, f"{at}/{number}")
    else:
        assert found == wanted, at


def assert_contents(found: dict[str, Any], stored: dict[str, Any]) -> None:
    """A leader raises the feature level by itself if it finds long leases, and with it the default of `leases_max`."""
    settings = dict(stored["settings"])
    if (settings["leases_max"], found["settings"]["leases_max"]) == (100_000, 1_000_000):
        settings["leases_max"] = 1_000_000
    assert_holds(found, stored | {"settings": settings})


def assert_repeated(door: Door, told: dict[str, Any]) -> None:
    """Each idempotent write, when resent, gets its original response and is not applied again."""
    for method, path, body, headers, status, answer in told["repeats"]:
        now, found = door.ask(method, path, base64.b64decode(body), headers)
        assert now == status, found
        assert_holds(found, answer, f"{method} {path} {headers}")


def assert_arrived(door: Door, told: dict[str, Any]) -> None:
    """Writes that one node acknowledged at level ONE, and that had reached no leader, get committed."""
    wanted = {}
    for key, value, receipt in told["pending"]:
        until(lambda at=receipt: door("GET", f"/v1/receipts/{at}")["state"] != "pending", receipt)
        assert door("GET", f"/v1/receipts/{receipt}")["state"] == "committed"
        wanted[key] = value
    for key, value in wanted.items():
        status, record = door.ask("GET", f"/v1/kv/{key}", headers={"Accept": "application/json"})
        assert (status, record.get("value_base64")) == (404 if value is None else 200, value)


def unpacked(stored: Path, tmp_path: Path) -> Path:
    """A folder with the directories of `stored`."""
    home = tmp_path / "nodes"
    with tarfile.open(f"{stored}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11 has it only from 3.11.4 on
        archive.extractall(home)
    return home


def keys_for(stored: Path, tmp_path: Path) -> dict[str, str]:
    """The setting that opens `stored`."""
    return {"encryption_key_file": key_file(stored.parent, tmp_path)} if "encrypted" in stored.name else {}


def marked(stored: Path) -> Any:
    """The long run opens all. Every change opens the plain single nodes of all releases, and everything of the first
    and the last one, except `encrypted-cluster`: `encrypted-hinted` is what that one has become.
    """
    releases = sorted({path.parent for path in DIRECTORIES}, key=lambda folder: [*map(int, folder.name.split("."))])
    cluster = stored.name.endswith(("cluster", "hinted"))
    slow = cluster or stored.name.startswith("encrypted")
    long = stored.name == "encrypted-cluster" or (slow and stored.parent in releases[1:-1])
    return pytest.param(stored, marks=[pytest.mark.long] if long else [])


@pytest.mark.parametrize("stored", [marked(path) for path in DIRECTORIES], ids=named)
async def test_old_data_directory_keeps_its_contents(
    stored: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorded = told_of(stored)
    home = unpacked(stored, tmp_path)
    begin_at(recorded["now_ms"], monkeypatch)
    (redis_port,) = free_ports(1)
    listen = {"listen_redis": f"127.0.0.1:{redis_port}"} if "redis" in recorded else {}

    def compare(doors: list[Door]) -> None:
        for server in doors:
            server.token = recorded.get("token")  # signed by the release
            assert_arrived(server, recorded)
            found = contents(server, recorded["compacted"], recorded["revision"], receipts=recorded["receipts"])
            assert_contents(found, recorded["contents"])
            assert_repeated(server, recorded)
        if listen:  # last, because EXPIRE raises the feature level, which turns leases into deadlines
            assert redis(redis_port, [command for command, _ in recorded["redis"]]) == recorded["redis"]
        written = doors[0]("PUT", "/v1/kv/next", b"goes on")
        assert written["revision"] == recorded["revision"] + len(recorded["pending"]) + 1

    async with served(home, **keys_for(stored, tmp_path), **listen) as doors:
        await asyncio.to_thread(compare, doors)


@pytest.mark.parametrize("stored", [path for path in DIRECTORIES if path.name == "snapshot"], ids=named)
async def test_old_data_directory_keeps_its_contents_years_later(
    stored: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorded = told_of(stored)
    begin_at(recorded["now_ms"] + YEARS_MS, monkeypatch)

    def compare(doors: list[Door]) -> None:
        (server,) = doors
        assert server.ask("GET", "/v1/leases")[0] == 401
        server.log_in()
        found = contents(server, recorded["compacted"], recorded["revision"], receipts=recorded["receipts"])
        assert_contents(found, recorded["contents"])

    async with served(unpacked(stored, tmp_path)) as doors:
        await asyncio.to_thread(compare, doors)


@pytest.mark.parametrize("stored", [path for path in DIRECTORIES if path.name == "encrypted-rotated"], ids=named)
@pytest.mark.parametrize("number", ["1", "2"])
async def test_directory_encrypted_with_two_keys_needs_both(stored: Path, number: str, tmp_path: Path) -> None:
    keys = key_file(stored.parent, tmp_path, number)
    with pytest.raises(WrongKey):
        async with served(unpacked(stored, tmp_path), encryption_key_file=keys):
            pass


@pytest.mark.parametrize("backup", BACKUPS, ids=named)
async def test_a_backup_is_verified_and_restored(
    backup: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    recorded = told_of(backup)
    keys = keys_for(backup, tmp_path)
    options = [f"--encryption-key-file={path}" for path in keys.values()]
    assert run(["snapshot", "verify", str(backup), *options, "-o", "json"]) == 0
    verified = json.loads(capfd.readouterr().out)
    if "collections" not in recorded["verified"]:  # before 0.11.0, `keys` counted strings only
        verified["keys"] -= verified["collections"] + verified["streams"]
    assert_holds(verified, recorded["verified"])
    home = tmp_path / "nodes"
    home.mkdir()
    assert run(["snapshot", "restore", str(backup), f"--data-dir={home / 'n1'}", *options]) == 0
    begin_at(recorded["now_ms"], monkeypatch)

    def compare(doors: list[Door]) -> None:
        (server,) = doors
        found = contents(server, 0, 0, history=False, receipts=recorded["receipts"])
        assert_contents(found, {name: value for name, value in recorded["contents"].items() if name in found})
        assert_repeated(server, recorded)

    async with served(home, **keys) as doors:
        await asyncio.to_thread(compare, doors)


@pytest.mark.parametrize("stored", [path for path in (*DIRECTORIES, *BACKUPS) if "expiring" in path.name], ids=named)
async def test_running_times_to_live_are_kept_and_become_deadlines(stored, tmp_path, monkeypatch):
    recorded = told_of(stored)
    if stored in BACKUPS:
        home = tmp_path / "nodes"
        home.mkdir()
        assert run(["snapshot", "restore", str(stored), f"--data-dir={home / 'n1'}"]) == 0
    else:
        home = unpacked(stored, tmp_path)
    begin_at(recorded["now_ms"], monkeypatch)
    (port,) = free_ports(1)
    parts = "1" if stored in BACKUPS else "12"
    # A release with leases restarts them; one with deadlines continues from the last entry.
    slack_ms = (AGE_S + 1) * 1_000 if stored.parent.name == "0.10.0" else 1_000

    def check_times():
        replies = redis(port, [command for command, _ in recorded["pttls"]])
        for (command, reply), (_, before) in zip(replies, recorded["pttls"], strict=True):
            if command.startswith("PTTL"):
                assert int(before[1:]) - 120_000 < int(reply[1:]) < int(before[1:]) + slack_ms, command

    def check(door):
        def leased():
            leases = (door.ask("GET", f"/v1/leases/{lease}")[1] for lease in door("GET", "/v1/leases")["leases"])
            return {key["key"] for lease in leases for key in lease.get("keys", ())}

        check_times()
        redis(port, ["SET first v PX 1"])
        until(lambda: not any(key.startswith("__db2__:") for key in leased()), "leases stay in database 2")
        until(lambda: door.ask("GET", "/v1/kv/first")[0] == 404, "a key does not expire")
        assert leased() >= {f"{part}/{name}" for part in parts for name in ("leased", "own")}
        check_times()

    async with served(home, listen_redis=f"127.0.0.1:{port}") as (door,):
        await asyncio.to_thread(check, door)
