"""Projects, applications of several services, and commands that run once, on hosts inside this process."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvfleet import limits
from kvfleet.build import bundles
from kvfleet.build.bundles import Bundle
from kvfleet.build.installers import CannotInstall
from kvfleet.deploy import remote_run
from kvfleet.deploy.applications import is_member
from kvfleet.deploy.configuration import Configuration, Value, decrypt_settings
from kvfleet.deploy.deployments import Deployments
from kvfleet.deploy.projects import Code
from kvfleet.deploy.releases import DeploymentStatus, Release, Rollout, releases_table, rollouts_table
from kvfleet.deploy.sealing import CannotDecrypt
from kvfleet.events.scheduled_runs import ScheduledRuns
from kvfleet.events.schedules import Run, RunState, Schedule, last_runs_table, schedules_table
from kvfleet.process.program import Program
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest, NotFound
from tests.support.fleet.hosts import RUN_AS
from tests.support.fleet.in_process_hosts import (
    NEVER_HEALTHY,
    SLEEPER,
    client,
    final_status,
    hosts,
    wait_until_placeable,
)
from tests.support.servers.http_server import HttpFixture
from tests.support.steady import eventually

__all__ = ["client", "hosts"]

SUCCESS = DeploymentStatus.SUCCESS
FAILED = DeploymentStatus.FAILED


def project_code(directory: Path, version: str) -> Code:
    (directory / "version").write_text(f"{version}\n")
    archive = bundles.pack({"app/version": directory / "version"})
    return Code(bundle=Bundle.from_archive(archive, f"shop@{version}"), archive=archive)


async def run_one_off(client: AsyncClient, name: str, script: str) -> tuple[int, bytes]:
    output = bytearray()
    async with asyncio.timeout(60):
        return await remote_run.run(client, name, ["sh", "-c", script], output.extend), bytes(output)


@pytest.mark.long
async def test_services_of_an_application_share_code_secrets_and_releases(
    client: AsyncClient, hosts: Callable, node: HttpFixture, tmp_path: Path
) -> None:
    web = await hosts("web", services=("shop",))
    back = await hosts("back", services=("worker",))
    await eventually(lambda: {b"fleet/status/web", b"fleet/status/back"} <= node.store.records.keys())
    deployments = Deployments(client)
    migrations = tmp_path / "migrations"
    await deployments.configure("shop", {"PASSWORD": Value("hunter2", encrypted=True)})
    spec = replace(
        SLEEPER,
        command=f"echo $(cat built) $PASSWORD $(wc -l < {migrations}) ${{PORT_METRICS:+second}}; exec sleep 1000",
        build="cp version built",
        release=f"cat version >> {migrations}; echo no table for $PASSWORD; ! grep -q broken version",
        ports=("metrics",),
    )
    specs = {"shop": spec, "worker": spec}

    assert await deployments.deploy_application(specs, project_code(tmp_path, "v1")) == {"shop": 1, "worker": 1}
    assert await final_status(deployments, "worker", 1) is SUCCESS
    for host, task_id in ((web, "shop-1-1"), (back, "worker-1-1")):
        await host.wait_for_output(task_id, b"v1 hunter2 1 second")
    running = web.pids() | back.pids()

    await deployments.deploy_application(specs, project_code(tmp_path, "broken"))
    assert await final_status(deployments, "worker", 2) is FAILED
    latest = await deployments.with_output((await deployments.history("worker"))[-1])
    assert latest.reason == "service shop: the release command on web ended with status 1"
    assert (latest.log, web.pids() | back.pids()) == (("no table for ***",), running)

    await deployments.deploy_application(
        specs | {"worker": replace(spec, command="exit 3", check=NEVER_HEALTHY)}, project_code(tmp_path, "v3")
    )
    assert await final_status(deployments, "shop", 3) is FAILED
    assert (await deployments.history("shop"))[-1].reason == "service worker: worker-3-1 on back: ended with status 3"

    assert await final_status(deployments, "shop", await deployments.rollback("worker")) is SUCCESS
    assert (await deployments._store.release("shop", 4)).change.startswith("rollback to 1, which already serves")
    assert migrations.read_text().split() == ["v1", "broken", "v3"]  # once each, and not for a rollback
    await eventually(lambda: [len([*(tmp_path / name / "releases").iterdir()]) for name in ("web", "back")] == [1, 1])


async def test_one_off_command_runs_in_the_serving_release(
    client: AsyncClient, hosts: Callable, node: HttpFixture, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "FLEET_LOG_RESPONSE_BYTES_MAX", 1_000)
    one = await hosts("one")
    deployments = Deployments(client)
    with pytest.raises(NotFound, match="no release of 'shop' is complete"):
        await run_one_off(client, "shop", "true")

    await deployments.configure("shop", {"COLOR": Value("blue")})
    await deployments.deploy("shop", SLEEPER, code=project_code(tmp_path, "v1"))
    assert await final_status(deployments, "shop", 1) is SUCCESS

    numbers = "".join(f"{number}\n" for number in range(1, 801)).encode()
    status, output = await run_one_off(client, "shop", "cat version; echo $COLOR >&2; seq 800; exit 7")
    assert (status, output) == (7, b"v1\nblue\n" + numbers)

    script = f"trap 'touch {tmp_path}/ended; exit' TERM; touch {tmp_path}/begun; sleep 1000 & wait"
    interrupted = asyncio.create_task(run_one_off(client, "shop", script))
    await eventually((tmp_path / "begun").exists)
    interrupted.cancel()
    await asyncio.gather(interrupted, return_exceptions=True)
    await eventually(lambda: (tmp_path / "ended").exists() and not [*(tmp_path / "one" / "jobs").iterdir()])
    assert not [key for key in node.store.records if key.startswith(b"fleet/job/")]

    scheduled = ScheduledRuns(client, "one", lambda: "a", ("*",), tmp_path, RUN_AS, one.assignments.task_in_release)
    await scheduled.start()
    one.stack.push_async_callback(scheduled.stop)

    program = Program(command=f"echo $(cat version) $COLOR $SCHEDULE > {tmp_path}/seen")
    await schedules_table(client).put("tidy", Schedule(cron="0 0 1 1 *", program=program, service="shop"))
    await last_runs_table(client).put("tidy", Run(due_ms=1, state=RunState.DUE))
    await eventually(lambda: b"done" in node.store.records[last_runs_table(client).key("tidy")].value)
    assert (tmp_path / "seen").read_text() == "v1 blue tidy\n"


async def test_bundles_are_removed_with_their_releases(
    client: AsyncClient, node: HttpFixture, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "FLEET_BUNDLES_KEPT", 2)
    monkeypatch.setattr(bundles, "_PART_BYTES", 50)
    deployments = Deployments(client)
    codes = [project_code(tmp_path, f"v{number}") for number in range(5)]
    await bundles.upload(client, "shop", codes[0].bundle, codes[0].archive)  # by a command that was interrupted
    for code in codes[1:]:
        await deployments.deploy("shop", SLEEPER, code=code)
        await rollouts_table(client).put("shop", Rollout(good=1))
    await deployments.configure("shop", {"A": Value("b")})

    assert [entry.row.version[-2:] async for entry in releases_table(client).scan("shop/")] == ["v1", "v3", "v4", "v4"]
    for number, code in enumerate(codes):
        if number in (0, 2):
            with pytest.raises(CannotInstall, match="is missing from the store"):
                await bundles.download(client, "shop", code.bundle)
        else:
            assert await bundles.download(client, "shop", code.bundle) == code.archive

    await deployments.remove("shop")
    assert not [key for key in node.store.records if key.startswith(b"fleet/bundle/")]


async def test_application_cannot_be_split(client: AsyncClient) -> None:
    deployments = Deployments(client)
    await deployments.deploy_application({"shop": SLEEPER, "worker": SLEEPER})
    assert await deployments.configure("worker", {"A": Value("b")}) == (1, 2)
    assert await deployments.deploy("worker", replace(SLEEPER, command="other")) == 3
    assert [service.release for service, _ in (await deployments.services()).values()] == [3, 3]
    assert (await deployments.configured("shop"), (await deployments.spec("shop")).command) == (1, SLEEPER.command)

    for specs, message in (
        ({"shop": SLEEPER}, "'worker' is a service of 'shop' and would be left behind"),
        ({"blog": SLEEPER, "worker": SLEEPER}, "'worker' is a service of the application 'shop'"),
        ({"blog": SLEEPER, "shop": SLEEPER}, "'shop' is the first service of an application"),
        ({"shop": SLEEPER, "worker": replace(SLEEPER, python="3.12")}, "'python' is the same for all services"),
    ):
        with pytest.raises(BadRequest, match=message):
            await deployments.deploy_application(specs)
    with pytest.raises(BadRequest, match="first remove worker"):
        await deployments.remove("shop")

    claim = Release(SLEEPER, 0, config=1, app="shop", members={"shop": 3, "worker": 3, "blog": 1})
    assert (await is_member(client, "worker/3", claim), await is_member(client, "blog/1", claim)) == (True, False)

    await deployments.remove("worker")
    assert await deployments.deploy_application({"shop": SLEEPER}) == {"shop": 4}


@pytest.mark.parametrize("setting", ["../outside", "/outside", ""])
def test_a_host_refuses_a_setting_whose_name_is_a_path(setting: str) -> None:
    with pytest.raises(CannotDecrypt, match="is not the name of a variable"):
        decrypt_settings("shop", Configuration(0, {setting: Value("text", file=True)}), None)


async def test_agent_that_cannot_switch_to_the_user_fails_the_deployment(client, hosts, tmp_path, monkeypatch) -> None:
    await wait_until_placeable(await hosts("one"))
    monkeypatch.setattr("os.geteuid", lambda: 54_321)
    deployments = Deployments(client)
    await deployments.deploy("shop", replace(SLEEPER, user="daemon"), code=project_code(tmp_path, "v1"))
    assert await final_status(deployments, "shop", 1) is FAILED
    assert "only root can run something as daemon" in (await deployments.history("shop"))[-1].reason
