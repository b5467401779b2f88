"""The routes of an agent's HTTP API for supervised tasks, for deployments, and for removing hosts.

    GET    /v1/tasks                           what this host runs or has run, with the directories of its logs
    GET    /v1/deployments                     every deployed service, and the state of its newest release
    GET    /v1/deployments/NAME                its deployments, the newest last
    POST   /v1/deployments/NAME                a new release: the fields of [service.NAME]; returns its number at once
    POST   /v1/deployments/NAME/rollback       an earlier release again: {"release": N}, or the last complete one
    PUT    /v1/deployments/NAME/replicas       {"replicas": N}
    DELETE /v1/deployments/NAME                removes the service for good; returns before its instances end
    DELETE /v1/hosts/NAME                      forgets a host that is gone for good; returns what ran there

The agent accesses the store with the credentials in the request's `Authorization` header, never with its own
credentials.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

import msgspec
from aiohttp import web

from kvfleet.agent.api import json_response, parse_body
from kvfleet.agent.callers import caller_token
from kvfleet.build.environments import PYTHON, CannotInstall, lock
from kvfleet.deploy.deployments import Deployments, deployment_to_json
from kvfleet.deploy.overview import overview
from kvfleet.deploy.releases import ServiceSpec, remove_host, validate_spec
from kvfleet.host.assignments import AssignmentSync
from kvfleet.process.program import resolve_user
from kvfleet.process.runner import Runner
from kvfleet.process.trust import check_user
from kvfleet.registry.rows import row_to_dict
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest


class RollbackRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a rollback request: the release to go back to."""

    release: int | None = None


class ScaleRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a scale request: the number of instances."""

    replicas: int


class DeployApi:
    """The deployment routes of the agent's HTTP API. They are added to an application that already has
    `guard_middleware`.
    """

    def __init__(
        self,
        runner: Runner,
        assignments: AssignmentSync,
        user: str,
        client_for_token: Callable[[str | None], AsyncClient],
    ) -> None:
        """`client_for_token` creates a store client from a caller's token. `user` is the default system user that runs
        the package resolver (uv or pip).
        """
        self._runner = runner
        self._assignments = assignments
        self._user = user
        self._client_for_token = client_for_token

    def add_to(self, application: web.Application) -> None:
        """Add the routes. Call this before the application is served."""
        for method, path, handler in ROUTES:
            application.router.add_route(method, path, handler.__get__(self))

    @asynccontextmanager
    async def _client(self, request: web.Request) -> AsyncIterator[AsyncClient]:
        async with self._client_for_token(caller_token(request)) as client:
            yield client

    @asynccontextmanager
    async def _deployments(self, request: web.Request) -> AsyncIterator[Deployments]:
        async with self._client(request) as client:
            yield Deployments(client)

    async def _get_tasks(self, _request: web.Request) -> web.Response:
        return json_response({"tasks": tasks_to_json(self._runner)})

    async def _get_deployments(self, request: web.Request) -> web.Response:
        async with self._client(request) as client:
            return json_response({"deployments": (await overview(client)).to_json()})

    async def _get_deployment(self, request: web.Request) -> web.Response:
        async with self._deployments(request) as deployments:
            history = await deployments.history(request.match_info["name"])
        return json_response({"deployments": [deployment_to_json(deployment) for deployment in history]})

    async def _post_deployment(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        spec = await parse_body(request, ServiceSpec)
        validate_spec(name, spec)
        async with self._deployments(request) as deployments:
            # Check permissions first: resolving packages may run their code.
            await self._assignments.check_store()
            await deployments.check(name)
            check_user(spec, self._user)

            requirements = ""
            if spec.package:
                try:
                    requirements = await lock(spec.package, resolve_user(spec, self._user), spec.python or PYTHON)
                except CannotInstall as error:
                    raise BadRequest(str(error).partition("\n")[0]) from None
            number = await deployments.deploy(name, spec, requirements=requirements)
        return json_response({"service": name, "release": number})

    async def _post_rollback(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        body = await parse_body(request, RollbackRequest) if request.can_read_body else RollbackRequest()
        async with self._deployments(request) as deployments:
            return json_response({"service": name, "release": await deployments.rollback(name, body.release)})

    async def _delete_deployment(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        async with self._deployments(request) as deployments:
            await deployments.remove(name)
        return json_response({"service": name})

    async def _delete_host(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        async with self._client(request) as client:
            instances = await remove_host(client, name)
        return json_response({"host": name, "instances": [row_to_dict(instance) for instance in instances]})

    async def _put_replicas(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        body = await parse_body(request, ScaleRequest)
        async with self._deployments(request) as deployments:
            await deployments.scale(name, body.replicas)
        return json_response({"service": name, "replicas": body.replicas})


ROUTES: Final = (
    ("GET", "/v1/tasks", DeployApi._get_tasks),
    ("GET", "/v1/deployments", DeployApi._get_deployments),
    ("GET", "/v1/deployments/{name}", DeployApi._get_deployment),
    ("POST", "/v1/deployments/{name}", DeployApi._post_deployment),
    ("DELETE", "/v1/deployments/{name}", DeployApi._delete_deployment),
    ("POST", "/v1/deployments/{name}/rollback", DeployApi._post_rollback),
    ("PUT", "/v1/deployments/{name}/replicas", DeployApi._put_replicas),
    ("DELETE", "/v1/hosts/{name}", DeployApi._delete_host),
)


def tasks_to_json(runner: Runner) -> list[dict[str, Any]]:
    """Every task of the host, as the API returns it."""
    return [
        {
            "id": task_id,
            "service": task_id.rpartition("-")[0] if instance is None else instance.service_name,
            "state": status.state,
            "health": None if instance is None else instance.health_status.status,
            "port": None if instance is None else instance.port,
            "pid": status.pid,
            "since_ms": status.since_ms,
            "exits": status.exits,
            "problem": runner.problems.get(task_id) or status.last,
            "directory": str(runner.supervisor.task_dir(task_id)),
        }
        for task_id, (status, instance) in runner.tasks().items()
    ]
