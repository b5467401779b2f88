"""The services of etcd's API on the store: one method for each call, whether it comes as JSON or by gRPC."""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

import structlog
from google.protobuf.message import Message

from kvstore.errors import KvError
from kvstore.etcd.audit import AUDIT_KINDS, AUDITED_ELSEWHERE, audited_keys, audited_range
from kvstore.etcd.auth import AuthService
from kvstore.etcd.errors import CANCELLED, INTERNAL, NO_LEADER, TIMED_OUT, Code, EtcdError, of_error
from kvstore.etcd.events import EventsResponse
from kvstore.etcd.locks import Locks
from kvstore.etcd.maintenance import Maintenance
from kvstore.etcd.members import Members
from kvstore.etcd.methods import Method
from kvstore.etcd.service import Call
from kvstore.etcd.watch import Watches
from kvstore.service import Service
from kvstore.telemetry.meters import EtcdMeter

_log = structlog.get_logger("kvstore.etcd")


class Services(AuthService, Maintenance, Watches, Locks):
    """All services together. A method that none of them has fails as `Unimplemented`.

    A unary method, `async def range(self, request, call) -> response`, and one with streams, `def watch(self, requests,
    call) -> AsyncIterator`, are called by `unary` and `stream`, which raise EtcdError and nothing else. A call is not
    cancelled because its client went away, unless it `waits`; a stream is closed (`aclose`).
    """

    def __init__(self, layer: Service, members: Members, meter: EtcdMeter) -> None:
        super().__init__(layer, members)
        self.meter = meter

    def next_id(self) -> str:
        """An id for a request that brings none."""
        return self.layer.new_request_id().decode()

    def measure(self, method: str, code: str, began: float) -> None:
        """Counts a call that does not wait for other clients, and logs it if it was slow."""
        took_s = time.perf_counter() - began
        self.meter.done(method, code, took_s)
        if took_s > self.layer.slow.threshold_s:
            self.layer.log_slow(took_s, method=method, status=code)

    async def unary(self, method: Method, request: Message, call: Call) -> Message:
        """The answer of a method that takes one message and gives one. Raises EtcdError."""
        began = time.perf_counter()
        auth_enabled = self.gate.enabled
        failed: EtcdError | None = None
        try:
            if call.has_leader:
                await self.wait_for_leader(call)
            answer: Message = await self._handler_for(method)(request, call)
            if self.gate.enabled and not auth_enabled and method.short not in ("AuthEnable", "Authenticate"):
                # Auth was enabled during the call, and this node may have been behind: withhold the result.
                raise EtcdError(*TIMED_OUT)
            return answer
        except asyncio.CancelledError:
            failed = EtcdError(*CANCELLED)
            raise
        except Exception as error:
            failed = status_for_exception(method.path, error)
            raise failed from None
        finally:
            code = failed.code.name if failed else "OK"
            if method.waits:
                self.meter.done(method.short, code, time.perf_counter() - began)
            else:
                self.measure(method.short, code, began)
            self._audit_call(method, request, call, failed)

    async def stream(
        self, method: Method, requests: AsyncIterator[Any], call: Call
    ) -> AsyncGenerator[Message | EventsResponse]:
        """The answers of a method that gives many, whether it takes one message or many. Raises EtcdError."""
        began = time.perf_counter()
        has_answered = False
        failed: EtcdError | None = None
        try:
            if call.has_leader:
                if method.short == "LeaseKeepAlive" and not self.can_serve():
                    raise EtcdError(*NO_LEADER)  # its leases would expire during a wait, and its client tries elsewhere
                await self.wait_for_leader(call)

            answers = self._handler_for(method)(requests, call)
            try:
                with self.renewing_token(call):
                    async for answer in answers:
                        if not has_answered:  # a stream may never end, so it is audited as it begins
                            has_answered = True
                            self._audit_call(method, requests, call, None)
                        yield answer
            finally:
                await answers.aclose()
        except Exception as error:
            failed = status_for_exception(method.path, error)
            raise failed from None
        finally:
            self.meter.done(method.short, failed.code.name if failed else "OK", time.perf_counter() - began)
            if not has_answered:
                self._audit_call(method, requests, call, failed)

    def _audit_call(self, method: Method, request: object, call: Call, failed: EtcdError | None) -> None:
        if self.layer.audited and method.short not in AUDITED_ELSEWHERE:
            kind = AUDIT_KINDS.get(method.short)
            self.audit(method.short, kind, call, keys=audited_keys(request), failed=failed, **audited_range(request))

    def _handler_for(self, method: Method) -> Any:
        handler = getattr(self, method.name, None)
        if handler is None:
            service, name = method.path.split("/")[1:]
            raise EtcdError(
                Code.UNIMPLEMENTED, f"etcdserver: {name} of {service} is not implemented; see docs/guides/etcd.md"
            )
        return handler


def status_for_exception(method: str, error: Exception) -> EtcdError:
    """The status of a call that has raised `error`. An unexpected exception is logged."""
    if isinstance(error, (EtcdError, KvError)):
        return of_error(error)
    _log.error("call_failed", method=method, exc_info=error)
    return EtcdError(*INTERNAL)
