"""Data directories and backups of earlier releases open intact. Their contents are compared with what each release
recorded (tests/golden/releases/make.py).
"""

import asyncio
import base64
import gc
import json
import signal
import sys
import tarfile
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from kvcli.main import run
from kvcluster.topology import free_ports
from kvstore.config import load
from kvstore.encryption.envelope import WrongKey
from kvstore.model.features import FLOOR
from kvstore.node.leases.leases import LeaseKeeper
from kvstore.server import Server
from kvstore.state.effects.value_stamps import VALUE_STAMP_BYTES
from kvstore.testing.cluster import silence_logs
from tests.golden.releases import level_9, level_14
from tests.golden.releases.clients import LONG_S, HttpClient, redis, wait_until
from tests.golden.releases.make import AGE_S, KEYS, LATER_LEVELS, contents
from tests.support.commands import kv
from tests.support.servers.loop_clock import LoopClock

RELEASES = Path(__file__).parents[2] / "golden" / "releases"
DIRECTORIES = sorted(path.with_name(path.name.removesuffix(".tar.xz")) for path in RELEASES.glob("*/*.tar.xz"))
POPPED = [path for path in DIRECTORIES if path.name.startswith("popped")]
OF_LATER_LEVELS = [path for path in DIRECTORIES if path.name.startswith(tuple(LATER_LEVELS))]
BACKUPS = sorted(RELEASES.glob("*/*.kvsnap"))
TEN_YEARS_MS = 10 * 366 * 86_400_000


def case_id(path: Path) -> str:
    return f"{path.parent.name}-{path.name}"


def version_of(release: Path) -> tuple[int, ...]:
    return tuple(map(int, release.name.split(".")))


def recorded_contents(path: Path) -> dict[str, Any]:
    """The contents that the release recorded."""
    return json.loads(path.with_name(f"{path.name}.json").read_bytes())


@pytest.fixture(autouse=True)
def _restore_process_settings() -> Iterator[None]:
    """Restores the process-wide settings that a node changes."""
    threshold = gc.get_threshold()
    interval = sys.getswitchinterval()
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)}
    silence_logs()
    yield

    for number, handler in handlers.items():  # uvloop leaves its own, which would swallow these signals
        signal.signal(number, handler)
    gc.set_threshold(*threshold)
    sys.setswitchinterval(interval)


def set_wall_clock(now_ms: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Sets the clock of nodes started from now on to `now_ms`, because idempotency keys expire."""
    behind_ms = LoopClock().wall_ms() - now_ms

    class Clock(LoopClock):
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
async def running_nodes(home: Path, **settings: Any) -> AsyncIterator[list[HttpClient]]:
    """Runs the nodes whose directories are in `home` in this process, and yields once all are ready."""
    names = sorted(path.name for path in home.iterdir() if path.is_dir())
    # The port of `listen_redis` is not bound yet, so it may be drawn again.
    candidates = free_ports(2 * len(names) + 1)
    ports = [port for port in candidates if f"127.0.0.1:{port}" != settings.get("listen_redis")][: 2 * len(names)]
    peers = {name: f"127.0.0.1:{port}" for name, port in zip(names, ports, strict=False)}

    async with AsyncExitStack() as running:
        for name, port in zip(names, ports[len(names) :], strict=True):
            others = [f"{other}={peer}" for other, peer in peers.items() if other != name]
            addresses = {"listen": f"127.0.0.1:{port}", "listen_peer": peers[name], "peers": others}
            server = Server(load({"name": name, "data_dir": str(home / name), **addresses, **settings}))
            running.push_async_callback(server.close)
            await server.start()

        servers = [HttpClient(f"http://127.0.0.1:{port}") for port in ports[len(names) :]]
        await asyncio.to_thread(wait_until, lambda: all(node.ready() for node in servers), "a node is not ready")
        yield servers


def assert_subset(found: Any, expected: Any, at: str = "") -> None:
    """Everything in `expected` is in `found`; objects may have gained fields."""
    if isinstance(expected, dict):
        assert expected.keys() <= found.keys(), at
        for name, value in expected.items():
            assert_subset(found[name], value, f"{at}/{name}")
    elif isinstance(expected, list):
        assert len(found) == len(expected), (at, found, expected)
        for number, value in enumerate(expected):
            assert_subset(found[number], value, f"{at}/{number}")
    else:
        assert found == expected, at


def assert_contents(found: dict[str, Any], stored: dict[str, Any]) -> None:
    """Asserts that `found` includes the contents that the release recorded.

    The default of `leases_max` may have risen, because a leader raises the feature level by itself.
    """
    settings = dict(stored["settings"])
    if (settings["leases_max"], found["settings"]["leases_max"]) == (100_000, 1_000_000):
        settings["leases_max"] = 1_000_000
    assert_subset(found, stored | {"settings": settings})


def assert_retries_are_deduplicated(server: HttpClient, recorded: dict[str, Any]) -> None:
    """Each idempotent write, when resent, gets its original response and is not applied again."""
    for method, path, body, headers, status, response in recorded["repeats"]:
        found_status, found = server.request(method, path, base64.b64decode(body), headers)
        assert found_status == status, found
        assert_subset(found, response, f"{method} {path} {headers}")


def assert_pending_writes_committed(server: HttpClient, recorded: dict[str, Any]) -> None:
    """Writes that one node acknowledged at level ONE, and that had reached no leader, get committed."""
    expected = {}
    for key, value, receipt in recorded["pending"]:
        wait_until(lambda at=receipt: server("GET", f"/v1/receipts/{at}")["state"] != "pending", receipt)
        assert server("GET", f"/v1/receipts/{receipt}")["state"] == "committed"
        expected[key] = value

    for key, value in expected.items():
        status, record = server.request("GET", f"/v1/kv/{key}", headers={"Accept": "application/json"})
        assert (status, record.get("value_base64")) == (404 if value is None else 200, value)
    for key, hours in recorded.get("pending_hours", {}).items():
        assert level_14.hours_to_live(server)[key] == hours


def unpack(stored: Path, tmp_path: Path) -> Path:
    """Unpacks the archive `stored`, and returns the folder with its data directories."""
    home = tmp_path / "nodes"
    with tarfile.open(f"{stored}.tar.xz") as archive:
        archive.extractall(home)
    return home


def key_settings(stored: Path, tmp_path: Path) -> dict[str, str]:
    """The settings that a node needs to open `stored`: its key file, if it is encrypted."""
    return {"encryption_key_file": key_file(stored.parent, tmp_path)} if "encrypted" in stored.name else {}


def as_param(stored: Path) -> Any:
    """Wraps a data set as a test parameter, marked `long` unless it is part of the default run.

    The default run opens the plain journal of every release, the newest snapshot and backup, and the oldest data set
    of each kind. It leaves out `cluster` and `encrypted-cluster`, since the `hinted` ones are later states of the same
    clusters, and `founded-*` and `restored-*`, which add only their lineage to what `upgraded-*` has.
    """
    releases = sorted((path.parent for path in DIRECTORIES + BACKUPS if path.name == stored.name), key=version_of)
    similar = stored.name.startswith(("cluster", "encrypted-cluster", "founded", "restored"))
    is_newest_snapshot = stored.stem == "snapshot" and stored.parent == releases[-1]
    long = similar or (stored.name != "journal" and stored.parent != releases[0] and not is_newest_snapshot)
    return pytest.param(stored, marks=[pytest.mark.long] if long else [])


@pytest.mark.parametrize(
    "stored", [as_param(path) for path in DIRECTORIES if path not in POPPED + OF_LATER_LEVELS], ids=case_id
)
async def test_old_data_directory_keeps_its_contents(
    stored: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorded = recorded_contents(stored)
    home = unpack(stored, tmp_path)
    set_wall_clock(recorded["now_ms"], monkeypatch)
    (redis_port,) = free_ports(1)
    listen = {"listen_redis": f"127.0.0.1:{redis_port}"} if recorded.keys() & {"redis", "level_9"} else {}

    def compare(servers: list[HttpClient]) -> None:
        for server in servers:
            server.token = recorded.get("token")  # signed by the release
            assert_pending_writes_committed(server, recorded)
            found = contents(server, recorded["compacted"], recorded["revision"], receipts=recorded["receipts"])
            assert_contents(found, recorded["contents"])
            assert_retries_are_deduplicated(server, recorded)
        if "redis" in recorded:
            assert redis(redis_port, [command for command, _ in recorded["redis"]]) == recorded["redis"]

        written = servers[0]("PUT", "/v1/kv/next", b"value")
        assert written["revision"] == recorded["revision"] + len(recorded["pending"]) + 1
        if "level_9" in recorded:
            arguments, observed = recorded["level_9"]
            if version_of(stored.parent) < (0, 15):
                # The EXPIRE that `observe` sends now adds a value stamp, which that release did not have.
                observed["caches"][0]["bytes"] += VALUE_STAMP_BYTES
            assert level_9.observe(servers[0], redis_port, **arguments) == observed

    if "redis" in recorded:
        # This would turn the recorded leases of Redis keys into deadlines, at some point during the comparison.
        monkeypatch.setattr(LeaseKeeper, "_write_missing_checkpoints", AsyncMock())

    async with running_nodes(home, **key_settings(stored, tmp_path), **listen) as servers:
        await asyncio.to_thread(compare, servers)


@pytest.mark.parametrize("stored", [as_param(path) for path in DIRECTORIES if path.name == "snapshot"], ids=case_id)
async def test_old_data_directory_keeps_its_contents_years_later(
    stored: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorded = recorded_contents(stored)
    set_wall_clock(recorded["now_ms"] + TEN_YEARS_MS, monkeypatch)

    def compare(servers: list[HttpClient]) -> None:
        (server,) = servers
        assert server.request("GET", "/v1/leases")[0] == 401
        server.log_in()
        found = contents(server, recorded["compacted"], recorded["revision"], receipts=recorded["receipts"])
        assert_contents(found, recorded["contents"])

    async with running_nodes(unpack(stored, tmp_path)) as servers:
        await asyncio.to_thread(compare, servers)


@pytest.mark.parametrize(
    "stored", [as_param(path) for path in DIRECTORIES if path.name == "encrypted-rotated"], ids=case_id
)
@pytest.mark.parametrize("number", ["1", "2"])
async def test_directory_encrypted_with_two_keys_needs_both(stored: Path, number: str, tmp_path: Path) -> None:
    keys = key_file(stored.parent, tmp_path, number)
    with pytest.raises(WrongKey):
        async with running_nodes(unpack(stored, tmp_path), encryption_key_file=keys):
            pass


@pytest.mark.parametrize("backup", [as_param(path) for path in BACKUPS], ids=case_id)
async def test_a_backup_is_verified_and_restored(
    backup: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    recorded = recorded_contents(backup)
    keys = key_settings(backup, tmp_path)
    options = [f"--encryption-key-file={path}" for path in keys.values()]

    assert run(["snapshot", "verify", str(backup), *options, "-o", "json"]) == 0
    verified = json.loads(capfd.readouterr().out)
    if "collections" not in recorded["verified"]:  # before 0.11.0, `keys` counted strings only
        verified["keys"] -= verified["collections"] + verified["streams"]
    assert_subset(verified, recorded["verified"])

    home = tmp_path / "nodes"
    home.mkdir()
    assert run(["snapshot", "restore", str(backup), f"--data-dir={home / 'n1'}", *options]) == 0
    set_wall_clock(recorded["now_ms"], monkeypatch)

    def compare(servers: list[HttpClient]) -> None:
        (server,) = servers
        found = contents(server, 0, 0, history=False, receipts=recorded["receipts"])
        assert_contents(found, {name: value for name, value in recorded["contents"].items() if name in found})
        assert_retries_are_deduplicated(server, recorded)

    async with running_nodes(home, **keys) as servers:
        await asyncio.to_thread(compare, servers)


@pytest.mark.parametrize(
    "stored", [as_param(path) for path in (*DIRECTORIES, *BACKUPS) if "expiring" in path.name], ids=case_id
)
async def test_unexpired_ttls_are_kept_and_converted_to_deadlines(stored, tmp_path, monkeypatch):
    recorded = recorded_contents(stored)
    if stored in BACKUPS:
        home = tmp_path / "nodes"
        home.mkdir()
        assert run(["snapshot", "restore", str(stored), f"--data-dir={home / 'n1'}"]) == 0
    else:
        home = unpack(stored, tmp_path)

    set_wall_clock(recorded["now_ms"], monkeypatch)
    (port,) = free_ports(1)
    parts = "1" if stored in BACKUPS else "12"
    # A release with leases restarts them; one with deadlines continues from the last entry.
    slack_ms = (AGE_S + 1) * 1_000 if stored.parent.name == "0.10.0" else 1_000

    def check_times():
        replies = redis(port, [command for command, _ in recorded["pttls"]])
        for (command, reply), (_, before) in zip(replies, recorded["pttls"], strict=True):
            if command.startswith("PTTL"):
                assert int(before[1:]) - 120_000 < int(reply[1:]) < int(before[1:]) + slack_ms, command

    def check(server):
        def leased_keys():
            leases = (
                server.request("GET", f"/v1/leases/{lease}")[1] for lease in server("GET", "/v1/leases")["leases"]
            )
            return {key["key"] for lease in leases for key in lease.get("keys", ())}

        check_times()

        redis(port, ["SET first v PX 1"])
        wait_until(lambda: not any(key.startswith("__db2__:") for key in leased_keys()), "leases stay in database 2")
        wait_until(lambda: server.request("HEAD", "/v1/kv/first")[0] == 404, "a key does not expire")
        assert leased_keys() >= {f"{part}/{name}" for part in parts for name in ("leased", "own")}
        check_times()

    async with running_nodes(home, listen_redis=f"127.0.0.1:{port}") as (server,):
        await asyncio.to_thread(check, server)


@pytest.mark.long
@pytest.mark.parametrize("stored", POPPED, ids=case_id)
async def test_unconfirmed_pop_returns_with_the_deadline_of_its_list(stored, tmp_path, monkeypatch):
    set_wall_clock(recorded_contents(stored)["now_ms"], monkeypatch)
    (port,) = free_ports(1)

    def reply(command):
        return redis(port, [command])[0][1]

    def check():
        wait_until(lambda: reply("LINDEX queue 0") == "$3\r\njob\r\n", "the element does not return")
        assert LONG_S - 120 < int(reply("TTL queue")[1:]) <= LONG_S

    async with running_nodes(unpack(stored, tmp_path), listen_redis=f"127.0.0.1:{port}"):
        await asyncio.to_thread(check)


@pytest.mark.parametrize("stored", OF_LATER_LEVELS, ids=case_id)
async def test_results_that_depend_on_a_feature_level_stay_the_same(stored, tmp_path, monkeypatch):
    field, level = LATER_LEVELS[stored.name.partition("-")[0]]
    recorded = recorded_contents(stored)
    set_wall_clock(recorded["now_ms"], monkeypatch)
    (port,) = free_ports(1)

    async with running_nodes(unpack(stored, tmp_path), listen_redis=f"127.0.0.1:{port}") as (server,):
        assert await asyncio.to_thread(level.observe, server, port) == recorded[field]


@pytest.mark.parametrize(
    "stored",
    [as_param(path) for path in DIRECTORIES if path.name.endswith("hinted")],
    ids=case_id,
)
async def test_old_data_directories_are_recovered_with_their_pending_writes(
    stored: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorded = recorded_contents(stored)
    set_wall_clock(recorded["now_ms"], monkeypatch)
    settings = key_settings(stored, tmp_path)
    keys = [f"--encryption-key-file={path}" for path in settings.values()]
    old = [str(path) for path in unpack(stored, tmp_path).iterdir() if path.is_dir()]
    new = ["--name=r1", f"--data-dir={tmp_path}/new/r1", "--without-auth", "--yes"]

    assert await asyncio.to_thread(run, ["member", "recover", *old, *new, *keys]) == 0

    assert recorded["pending"]
    async with running_nodes(tmp_path / "new", **settings) as (server,):
        await asyncio.to_thread(assert_pending_writes_committed, server, recorded)


@pytest.mark.parametrize("hold", [1, FLOOR - 1])
def test_hold_below_the_floor_refuses_the_start_and_changes_no_data(hold, tmp_path):
    directory = unpack(RELEASES / "0.19.0" / "journal", tmp_path) / "n1"
    stored = {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}
    assert load({"feature_level_max": hold}).feature_level_max == hold  # the stored plan of a host must still open

    options = [f"--data-dir={directory}", "--listen=127.0.0.1:0", f"--feature-level-max={hold}"]
    refused = kv("serve", *options)

    assert refused.returncode == 2
    assert f"feature_level_max is {hold}, but this release needs at least {FLOOR}" in refused.stderr
    assert {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()} == stored
