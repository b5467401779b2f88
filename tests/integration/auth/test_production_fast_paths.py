"""With the settings of `kv cluster init`, the usual requests of a restricted user take the fast paths."""

import asyncio
import json
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

import grpc

from kvcli.main import run
from kvcluster.production.plan import production_settings
from kvstore.client import AsyncClient
from kvstore.etcd.proto.rpc_pb2 import PutRequest, RangeRequest, TxnRequest
from kvstore.etcd.services import Services
from kvstore.http import HttpServer, parse
from kvstore.http.connection import Connections
from kvstore.service.authorization import AuthorizedWrite
from tests.support.programs.etcd import Stub
from tests.support.security.pki import Pki
from tests.support.servers.whole_nodes import configs_of, serving

PASSWORD = "a long password"
# aiohttp, the tasks of HTTP, gRPC and authorization, and the general parts of a request without a task.
GENERAL_PATHS = (
    (Connections, "hand_over"),
    (HttpServer, "serve"),
    (Services, "unary"),
    (AuthorizedWrite, "_start_rounds"),
    (HttpServer, "_admit"),
    (HttpServer, "_finish"),
    (parse, "key_of"),
)


@contextmanager
def general_paths_used(*expected):
    with ExitStack() as stack:
        spies = {
            name: stack.enter_context(patch.object(owner, name, autospec=True, side_effect=getattr(owner, name)))
            for owner, name in GENERAL_PATHS
        }
        yield
    assert {name for name, spy in spies.items() if spy.called} == set(expected)


async def add_restricted_user(endpoint, pki):
    async with AsyncClient(endpoint, tls=pki.tls(), user="root", password=PASSWORD, timeout_s=60) as root:
        await root.add_role("app")
        await root.grant_permission("app", ("read", "write", "delete"), prefix="app/")
        await root.add_user("app", PASSWORD)
        await root.grant_role("app", "app")
        return (await root.get_token("app", PASSWORD))[0]


async def check_client(endpoint, pki, token):
    async with AsyncClient(endpoint, tls=pki.tls(), token=token, timeout_s=60) as client:
        await client.put("app/client", "first")  # verifies the token, and opens the session
        with general_paths_used():
            await client.put("app/client", "value")
            for level in ("one", "quorum", "all"):
                assert await client.get_text("app/client", level=level) == "value"
            await client.delete("app/client")

        with general_paths_used("_admit"):  # conditions and pending writes are checked, but need no task
            await client.put("app/client", "new", if_absent=True)
            await client.put("app/client", "pending", level="one")
            assert await client.get_text("app/client") == "pending"


async def check_kv(endpoint, pki, token):
    environment = {"KV_ENDPOINTS": endpoint, "KV_CACERT": str(pki.ca)}
    cert, key = map(str, pki.client("app"))
    # Unlike a token, a certificate is verified for each request.
    for credentials, expected in (({"KV_TOKEN": token}, []), ({"KV_CERT": cert, "KV_KEY": key}, ["_admit"])):
        with patch.dict("os.environ", environment | credentials), general_paths_used(*expected):
            for arguments in (["put", "app/kv", "value"], ["get", "app/kv"]):
                assert await asyncio.to_thread(run, [*arguments, "--timeout", "60"]) == 0


async def check_grpc(address, pki, token):
    credentials = grpc.ssl_channel_credentials(pki.ca.read_bytes())
    key = b"app/grpc"
    metadata = [("token", token)]
    async with grpc.aio.secure_channel(address, credentials, [("grpc.enable_http_proxy", 0)]) as channel:
        stub = Stub(channel)
        with general_paths_used():
            create = TxnRequest(compare=[{"key": key, "target": "MOD"}], success=[{"request_put": {"key": key}}])
            await stub.Txn(create, metadata=metadata)
            await stub.Put(PutRequest(key=key), metadata=metadata)
            for serializable in (False, True):
                assert (await stub.Range(RangeRequest(key=key, serializable=serializable), metadata=metadata)).kvs


async def test_usual_requests_take_the_fast_paths_and_are_audited_until_the_stop(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.telemetry.audit._BATCH_S", 3_600)  # only the stop writes the entries
    monkeypatch.setattr("kvstore.limits.DISCOVERY_S_MIN", 3_600)  # no client reads the member list meanwhile
    pki = Pki(tmp_path)
    log = tmp_path / "audit.log"
    password_file = tmp_path / "password"
    password_file.touch(0o600)
    password_file.write_text(PASSWORD)
    cert, key = map(str, pki.node("n1"))
    settings = production_settings(audit_log=str(log)) | {"tls_cert": cert, "tls_key": key, "tls_ca": str(pki.ca)}
    configs = configs_of(tmp_path, ["n1"], listen_etcd="127.0.0.1:0", root_password_file=str(password_file), **settings)

    async with serving(*configs) as (server,):
        http, etcd = ("{}:{}".format(*server._protocols[name].address) for name in ("http", "etcd"))
        token = await add_restricted_user(f"https://{http}", pki)
        await check_client(f"https://{http}", pki, token)
        await check_kv(f"https://{http}", pki, token)
        await check_grpc(etcd, pki, token)

    entries = map(json.loads, log.read_text().splitlines())
    written = [entry["keys"][0] for entry in entries if entry["user"] == "app" and "keys" in entry]
    assert written == ["app/client"] * 5 + ["app/kv"] * 2 + ["app/grpc"] * 2
