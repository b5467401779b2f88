"""The output of a service with secrets stays out of the store, and reaches those who may read its logs."""

import shlex
import sys
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from kvcli.commands import deploy as deploy_command
from kvfleet.deploy import projects, remote_logs
from kvfleet.deploy.configuration import Value
from kvfleet.deploy.deployments import Deployments
from kvfleet.deploy.releases import DeploymentStatus, DeploymentStrategy
from kvfleet.deploy.sealing import PrivateKey
from kvfleet.host import output_filter
from kvstore.errors import Forbidden
from tests.support.fleet.in_process_hosts import (
    NEVER_HEALTHY,
    SLEEPER,
    client,
    final_status,
    hosts,
    stored_values,
    wait_until_placeable,
)
from tests.support.fleet.package_index import write
from tests.support.steady import eventually

__all__ = ["client", "hosts"]

PASSWORD = "password-4711"
SECRETS = {"URL": Value(f"postgres://shop:{PASSWORD}", encrypted=True)}
LEAK = 'echo "refused ${URL##*:} of $URL"; exit 3'
SHOWN = f"refused {PASSWORD} of ***"
# http.server puts the message into the status line as well as into the body.
UNHEALTHY_SERVER = """
import os, http.server as h
class Handler(h.BaseHTTPRequestHandler):
    def do_GET(self): self.send_error(500, os.environ["URL"].split(":")[-1])
    def log_message(self, *_): pass
h.HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""


@pytest.fixture
async def deployments(client, hosts: Callable) -> Deployments:
    await wait_until_placeable(await hosts("one"))
    deployments = Deployments(client)
    await deployments.configure("shop", SECRETS)
    return deployments


async def fail(deployments: Deployments, code=None, **fields):
    number = await deployments.deploy("shop", replace(SLEEPER, **fields), code=code)
    assert await final_status(deployments, "shop", number) is DeploymentStatus.FAILED
    return (await deployments.history("shop"))[-1]


@pytest.mark.parametrize("field", ["command", "release", "build"])
async def test_a_failure_is_shown_to_the_deployer_and_not_stored(deployments, node, tmp_path, field):
    code = await projects.build(str(write(tmp_path / "shop", {"main.py": ""}))) if field == "build" else None
    failed = await fail(deployments, code and code._replace(python=""), check=NEVER_HEALTHY, **{field: LEAK})

    assert PASSWORD.encode() not in stored_values(node, with_logs=True)
    assert SHOWN in "\n".join((await deployments.with_output(failed)).log)
    assert PASSWORD.encode() not in stored_values(node, with_logs=True)


async def test_the_response_to_a_failed_check_is_shown_and_not_stored(deployments, client, node):
    command = shlex.join([sys.executable, "-c", UNHEALTHY_SERVER])
    await deployments.deploy(
        "shop", replace(SLEEPER, command=command, health="/up", strategy=DeploymentStrategy(deadline_s=600))
    )
    await eventually(lambda: b'"problem":"GET /up: 500' in stored_values(node, with_logs=True))

    assert PASSWORD.encode() not in stored_values(node, with_logs=True)
    assert PASSWORD not in str(await client.events("services"))
    output = await remote_logs.with_withheld_output(client, [remote_logs.withheld_note("shop/1/shop-1-1", "one")])
    assert output[-1].startswith(f"GET /up: 500 {PASSWORD}: <!DOCTYPE")


async def test_access_to_the_logs_of_another_service_is_not_enough(deployments, client):
    await fail(deployments, command=LEAK, check=NEVER_HEALTHY)

    async def ask_as(service: str, within_s: float):
        key = PrivateKey()
        request = remote_logs.LogRequest(key.public, lines=0, withheld="shop/1/shop-1-1")
        return await remote_logs._ask_hosts(client, service, key, request, ["one"], within_s)

    assert await ask_as("sho", within_s=0.5) == {}
    assert SHOWN in (await ask_as("shop", within_s=60))["one"]["shop/1/shop-1-1"]


async def test_the_note_remains_if_the_output_is_gone_or_forbidden(deployments, monkeypatch, capsys):
    monkeypatch.setattr(output_filter, "_OUTPUTS_KEPT", 0)
    monkeypatch.setattr(remote_logs, "_RESPONSE_WAIT_S", 0.2)
    failed = await fail(deployments, command=LEAK, check=NEVER_HEALTHY)

    assert failed.log == ("(the output of shop/1/shop-1-1 stays on one, since it may hold secrets)",)
    assert await deployments.with_output(failed) == failed

    async def refuse(*_):
        raise Forbidden("write is not allowed")

    monkeypatch.setattr(remote_logs, "_ask_hosts", refuse)
    assert await deploy_command._with_output(deployments, failed) == failed
    assert "cannot read the output of release 1: write is not allowed" in capsys.readouterr().err


async def test_plain_settings_withhold_nothing(deployments):
    await deployments.configure("shop", {"URL": None})
    await deployments.configure("shop", {"URL": Value("a:b")})

    failed = await fail(deployments, command=LEAK, check=NEVER_HEALTHY)

    assert "refused b of a:b" in failed.log
    assert await deployments.with_output(failed) == failed


async def test_a_secret_that_contains_another_is_masked_whole(deployments):
    await deployments.configure("shop", {"USER": Value("shop:password", encrypted=True)})

    failed = await fail(deployments, command="echo $URL; exit 3", check=NEVER_HEALTHY)

    assert "***" in (await deployments.with_output(failed)).log
