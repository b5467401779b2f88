"""Users, members, settings and backups, as methods of AsyncClient."""

import json
import math
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Any, Final, Protocol
from urllib.parse import quote

from kvstore import limits
from kvstore.client._calls.base import JSON, Calls, query
from kvstore.client._retry.attempt import LOGIN_PATH, Attempt
from kvstore.client._retry.calls import StreamCall
from kvstore.client._retry.spans import span
from kvstore.client.arguments import Duration, LevelName, refuse_empty_bounds, seconds
from kvstore.client.data import Data
from kvstore.client.results import JobQueues, decode_json, foreign, parse_cluster, text_json
from kvstore.client.transport import Broken, Request, Stream
from kvstore.errors import BadRequest
from kvstore.model.records import ClusterView

_BEGIN_S_MIN: Final = 30.0  # how long a node may take to begin a backup
_SILENCE_S_MAX: Final = 30.0  # during a backup, however long the timeout is
_BACKUP_HEADERS: Final = {"Accept": "application/octet-stream"}


class AuthCalls(Calls):
    """Users, roles and tokens. Each change returns the new auth revision. Raises AuthRefused and AuthNotFound."""

    async def auth_status(self, *, timeout_s: Duration | None = None) -> dict[str, Any]:
        """Whether auth is `enabled`, the `auth_revision`, and the caller's `user` and `roles`, as the responding node
        sees them.
        """
        return await self._query("/v1/auth", timeout_s, timed=False)

    async def enable_auth(self, password: str | None = None, *, timeout_s: Duration | None = None) -> int:
        """Requires authentication for every request from now on. `password`: for root, unless it already has one."""
        body = {} if password is None else {"password": password}
        return await self._change_auth("POST", "/v1/auth/enable", body, timeout_s)

    async def disable_auth(self, *, timeout_s: Duration | None = None) -> int:
        """Stops requiring authentication. Users and roles are kept."""
        return await self._change_auth("POST", "/v1/auth/disable", body=None, timeout_s=timeout_s)

    async def rotate_keys(self, *, forget: bool = False, timeout_s: Duration | None = None) -> int:
        """Signs tokens with a new key. `forget`: earlier tokens become invalid at once."""
        return await self._change_auth("POST", "/v1/auth/keys", {"forget": forget}, timeout_s)

    async def get_token(self, user: str, password: str, *, timeout_s: Duration | None = None) -> tuple[str, float]:
        """A token, and its lifetime in seconds. Raises Unauthenticated, TooManyTries."""
        body = json.dumps({"user": user, "password": password}).encode()
        request = Request("POST", LOGIN_PATH, "", JSON, body, write=False)
        document = decode_json((await self._send(request, timeout_s)).body, read=True)
        return str(document["token"]), float(document["expires_seconds"])

    async def users(self, *, timeout_s: Duration | None = None) -> list[dict[str, Any]]:
        """All users: `name`, `password` (whether it has one), `roles`."""
        return list((await self._query("/v1/auth/users", timeout_s))["users"])

    async def user(self, name: str, *, timeout_s: Duration | None = None) -> dict[str, Any]:
        """One user: `name`, `password` (whether it has one), `roles`."""
        return await self._query(f"/v1/auth/users/{quote(name, safe='')}", timeout_s)

    async def add_user(self, name: str, password: str | None = None, *, timeout_s: Duration | None = None) -> int:
        """Creates a user without roles. Without a password it authenticates by an external token or a certificate."""
        return await self._change_auth("POST", "/v1/auth/users", {"name": name, "password": password}, timeout_s)

    async def delete_user(self, name: str, *, timeout_s: Duration | None = None) -> int:
        """Deletes a user."""
        return await self._change_auth(
            "DELETE", f"/v1/auth/users/{quote(name, safe='')}", body=None, timeout_s=timeout_s
        )

    async def set_password(
        self, name: str, password: str | None, *, keep_old: Duration | None = None, timeout_s: Duration | None = None
    ) -> int:
        """Changes the password, or removes it (None). The old one and its tokens become invalid at once, or after
        `keep_old`.
        """
        path = f"/v1/auth/users/{quote(name, safe='')}/password"
        body: dict[str, Any] = {"password": password}
        if keep_old:
            body["keep_old_seconds"] = seconds("keep_old", keep_old)
        return await self._change_auth("PUT", path, body, timeout_s)

    async def grant_role(self, user: str, role: str, *, timeout_s: Duration | None = None) -> int:
        """Grants a role to a user."""
        path = f"/v1/auth/users/{quote(user, safe='')}/grant"
        return await self._change_auth("POST", path, {"role": role}, timeout_s)

    async def revoke_role(self, user: str, role: str, *, timeout_s: Duration | None = None) -> int:
        """Revokes a role from a user."""
        path = f"/v1/auth/users/{quote(user, safe='')}/revoke"
        return await self._change_auth("POST", path, {"role": role}, timeout_s)

    async def roles(self, *, timeout_s: Duration | None = None) -> list[dict[str, Any]]:
        """All roles: `name`, and `permissions` with their `verbs` from `start` up to `end` (exclusive; each may be
        `..._base64`).
        """
        return list((await self._query("/v1/auth/roles", timeout_s))["roles"])

    async def role(self, name: str, *, timeout_s: Duration | None = None) -> dict[str, Any]:
        """One role: `name` and `permissions`."""
        return await self._query(f"/v1/auth/roles/{quote(name, safe='')}", timeout_s)

    async def add_role(self, name: str, *, timeout_s: Duration | None = None) -> int:
        """Creates a role without permissions."""
        return await self._change_auth("POST", "/v1/auth/roles", {"name": name}, timeout_s)

    async def delete_role(self, name: str, *, timeout_s: Duration | None = None) -> int:
        """Deletes a role, and revokes it from all users."""
        return await self._change_auth(
            "DELETE", f"/v1/auth/roles/{quote(name, safe='')}", body=None, timeout_s=timeout_s
        )

    async def grant_permission(
        self,
        role: str,
        verbs: Sequence[str],
        *,
        key: Data | None = None,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        timeout_s: Duration | None = None,
    ) -> int:
        """Grants a role `verbs` (read, write, delete, watch, lease, admin) on a key, a prefix, or from `start` up to
        but excluding `end`. An empty prefix or bound is refused: all keys are `start="\\0"`.
        """
        body = _permission(verbs, key=key, prefix=prefix, start=start, end=end)
        refuse_empty_bounds(prefix=prefix, start=start, end=end)
        path = f"/v1/auth/roles/{quote(role, safe='')}/grant"
        return await self._change_auth("POST", path, body, timeout_s)

    async def revoke_permission(
        self,
        role: str,
        verbs: Sequence[str],
        *,
        key: Data | None = None,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        timeout_s: Duration | None = None,
    ) -> int:
        """Revokes `verbs` from a role, on exactly the range on which they were granted."""
        body = _permission(verbs, key=key, prefix=prefix, start=start, end=end)
        return await self._change_auth("POST", f"/v1/auth/roles/{quote(role, safe='')}/revoke", body, timeout_s)

    async def _query(self, path: str, timeout_s: Duration | None, *, timed: bool = True) -> dict[str, Any]:
        request = Request("GET", path, "", JSON, body=None, write=False, timed=timed)
        return decode_json((await self._send(request, timeout_s)).body, read=True)

    async def _change_auth(
        self, method: str, path: str, body: dict[str, Any] | None, timeout_s: Duration | None
    ) -> int:
        data = None if body is None else json.dumps(body).encode()
        request = Request(method, path, "", JSON, data, write=True)
        reply = await self._administer(request, timeout_s)
        return int(decode_json(reply.body, read=False)["auth_revision"])


def _permission(verbs: Sequence[str], **keys: Data | None) -> dict[str, Any]:
    bounds = {name: key for name, key in keys.items() if key is not None}
    if set(bounds) not in ({"key"}, {"prefix"}, {"start"}, {"end"}, {"start", "end"}):
        raise BadRequest("give a key, a prefix, or start and end")

    body: dict[str, Any] = {"verbs": [verbs] if isinstance(verbs, str) else list(verbs)}
    for name, key in bounds.items():
        body |= text_json(name, key)
    return body


class ClusterCalls(Calls):
    """Members, leadership, settings and metrics."""

    async def cluster(self, *, timeout_s: Duration | None = None) -> ClusterView:
        """The cluster as the responding node sees it."""
        return parse_cluster(await self.cluster_document(timeout_s=timeout_s))

    async def cluster_document(self, *, timeout_s: Duration | None = None) -> dict[str, Any]:
        """The cluster as JSON, including fields that this version of the client does not know."""
        request = Request("GET", "/v1/cluster", "", JSON, body=None, write=False, timed=False)
        return decode_json((await self._send(request, timeout_s)).body, read=True)

    async def metrics(self, *, timeout_s: Duration | None = None) -> str:
        """The metrics of the responding node, in the text format of Prometheus; use a single endpoint to choose the
        node. Raises BadRequest for a response that is too long or not text.
        """
        request = Request("GET", "/metrics", "", {"Accept": "text/plain"}, body=None, write=False, timed=False)
        body = (await self._send(request, timeout_s)).body
        if len(body) > limits.METRICS_BYTES_MAX:
            raise BadRequest(
                f"{len(body):,} bytes of metrics; at most {limits.METRICS_BYTES_MAX:,} are read", read=True
            )
        try:
            return body.decode()
        except UnicodeDecodeError:
            raise BadRequest("the metrics are not UTF-8", read=True) from None

    async def add_member(self, name: str, peer: str, *, timeout_s: Duration | None = None) -> ClusterView:
        """Adds the member `name`, with the peer address `peer`, as a learner. Raises MembershipRefused."""
        return await self._change("POST", "/v1/cluster/members", {"name": name, "peer": peer}, timeout_s)

    async def remove_member(self, name: str, *, force: bool = False, timeout_s: Duration | None = None) -> int | None:
        """Removes the member `name`. Returns the number of its acknowledged writes at level one that were lost, or None
        if that is unknown. Raises MembershipRefused; without `force` also if such writes might be lost.
        """
        path = f"/v1/cluster/members/{quote(name, safe='')}"
        parameters = "force=true" if force else ""
        document = await self._change_document("DELETE", path, body=None, timeout_s=timeout_s, parameters=parameters)
        lost = document.get("lost_writes", 0)
        return lost if isinstance(lost, int) else None

    async def transfer_leader(self, name: str | None = None, *, timeout_s: Duration | None = None) -> ClusterView:
        """Makes `name` the leader, by default the most up-to-date member. Raises MembershipRefused."""
        body = {} if name is None else {"name": name}
        return await self._change("POST", "/v1/cluster/leader", body, timeout_s)

    async def settings(self, *, timeout_s: Duration | None = None) -> dict[str, Any]:
        """The replicated settings that can be changed: `feature_level`, and under `settings` the value, the bounds and
        the unit of each.
        """
        request = Request("GET", "/v1/settings", "", JSON, body=None, write=False)
        return decode_json((await self._send(request, timeout_s)).body, read=True)

    async def job_queues(self, database: int | None = None, *, timeout_s: Duration | None = None) -> JobQueues:
        """The queues of job libraries in one Redis database or in all, as `GET /v1/jobs`. The result is a list of
        dicts; its attribute `truncated` is true if some may be missing.
        """
        request = Request("GET", "/v1/jobs", query([("database", database)]), JSON, body=None, write=False)
        document = decode_json((await self._send(request, timeout_s)).body, read=True)

        queues = JobQueues(document["queues"])
        queues.truncated = document["truncated"]
        return queues

    async def change_setting(self, name: str, value: int, *, timeout_s: Duration | None = None) -> dict[str, Any]:
        """Changes a replicated setting on all nodes, and returns all settings."""
        body = json.dumps({"value": value}).encode()
        path = f"/v1/settings/{quote(name, safe='')}"
        request = Request("PUT", path, "", JSON, body, write=True)
        return decode_json((await self._administer(request, timeout_s)).body, read=False)

    async def _change(
        self, method: str, path: str, body: dict[str, str] | None, timeout_s: Duration | None
    ) -> ClusterView:
        return parse_cluster(await self._change_document(method, path, body, timeout_s))

    async def _change_document(
        self, method: str, path: str, body: dict[str, str] | None, timeout_s: Duration | None, parameters: str = ""
    ) -> dict[str, Any]:
        """Sends a change of the members or the leader, and returns the response as JSON."""
        data = None if body is None else json.dumps(body).encode()
        request = Request(method, path, parameters, JSON, data, write=True)
        return decode_json((await self._send(request, timeout_s)).body, read=False)


class Target(Protocol):
    """The destination of a backup: a binary file that is open for writing."""

    def write(self, data: bytes, /) -> object:
        """Writes `data`."""

    def seek(self, offset: int, /) -> object:
        """Moves to `offset`."""

    def truncate(self) -> object:
        """Cuts the file at the current position."""


class SnapshotCalls(Calls):
    """Backups."""

    async def backup(self, file: Target, *, level: LevelName | None = None, timeout_s: Duration | None = None) -> int:
        """Writes a backup of the whole store to `file`, and returns its size in bytes. At level quorum it has every
        write that was acknowledged before; at level one, what the responding node has applied. `timeout_s`: how long an
        endpoint may take to respond; at least 30 s. A node that reports progress on its snapshot gets that time again.
        One that is silent for 30 s is left in any case. A single endpoint is tried three times.

        If an endpoint fails halfway, the file is rewritten from the next one. `kv snapshot verify` checks its
        checksums.
        """
        if not hasattr(file, "write"):
            raise TypeError(f"'file' must be a binary file, not {type(file).__name__}. Pass open(path, \"wb\").")

        self._reopen_if_forked()
        begin_s = max(self._timeout(timeout_s), _BEGIN_S_MIN)
        level = self._level_or_default(level)
        request = Request("GET", "/v1/snapshot", query([("level", level)]), _BACKUP_HEADERS, body=None, write=False)

        async def download(attempt: Attempt) -> int:
            resume_index = 0
            while True:
                resumed = request.with_headers({**_BACKUP_HEADERS, "KV-Resume-Index": str(resume_index)})
                stream = await attempt.open(resumed, begin_s=begin_s, idle_s=_SILENCE_S_MAX, statuses=(200, 202))
                with closing(stream):
                    if stream.status == 200:
                        return await _save(stream, file)
                    # 202: the node is still writing its snapshot. The next request resumes the wait for that one.
                    resume_index = _number_header(stream.headers, "KV-Applied-Index", "how to resume it")

        with span(request.method, request.path):
            call = StreamCall(download, timeout_per_endpoint=True, waits_s=math.inf)
            try:
                size: int = await self._failover.call(call, begin_s)
            except BadRequest as error:
                self._explain_default_level(error, error.level)
                raise
            return size


async def _save(stream: Stream, file: Target) -> int:
    length = _number_header(stream.headers, "Content-Length", "how long it is")
    file.seek(0)
    file.truncate()

    size = 0
    while part := await stream.read():
        file.write(part)
        size += len(part)
    if size != length:
        raise Broken(f"{size} of {length} bytes were received")
    return size


def _number_header(headers: Mapping[str, str], name: str, meaning: str) -> int:
    """The number in the header `name` of a backup. `meaning` completes the error message if there is none."""
    try:
        return int(headers[name])
    except KeyError, ValueError:
        raise foreign(f"a backup that does not say {meaning}", read=True) from None
