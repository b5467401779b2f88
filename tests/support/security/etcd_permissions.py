"""The permission checks that etcd and this store must both pass."""

from typing import Any

import grpc

from kvstore.etcd.proto import rpc_pb2
from kvstore.etcd.records import span
from tests.support.programs.etcd import Stub

ALL_KEYS = {"key": b"\0", "range_end": b"\0"}


def watch_request(**fields: Any) -> rpc_pb2.WatchRequest:
    return rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(**fields))


READ = 0
WRITE = 1
PERMISSION_CASES = [  # the grants, the requested range, and whether the request is allowed
    ([(READ, "b", "d")], ("b", "d"), True),  # a range that is not a prefix
    ([(READ, "b", "d")], ("bx", "c"), True),
    ([(READ, "b", "d")], ("c", ""), True),
    ([(READ, "b", "d")], ("a", "d"), False),
    ([(READ, "b", "d")], ("b", "dd"), False),
    ([(READ, "b", "d")], ("b", "\0"), False),
    ([(READ, "b", "d")], ("d", ""), False),
    ([(READ, "a", "c"), (READ, "c", "e")], ("b", "d"), True),  # several grants cover the range together
    ([(READ, "a", "c"), (READ, "b", "e")], ("a", "e"), True),
    ([(READ, "a", "c"), (READ, "cc", "e")], ("b", "d"), False),  # they leave a gap
    ([(READ, "a", ""), (READ, "c", "")], ("a", "d"), False),
    ([(READ, "a", "c"), (WRITE, "c", "e")], ("b", "d"), False),
    ([(READ, "b", "\0")], ("c", "\0"), True),
    ([(READ, "\0", "\0")], ("\0", "\0"), True),
]


async def check_range_permissions(stub: Stub, cases: Any = PERMISSION_CASES) -> None:
    """Check that reading and watching a range need the same permission: the user's grants together must cover all of
    it.
    """

    async def call_auth(name: str, /, **members: Any) -> Any:
        return await getattr(stub, name)(getattr(rpc_pb2, f"Auth{name}Request")(**members), metadata=root)

    async def token(user: str) -> tuple[tuple[str, str]]:
        request = rpc_pb2.AuthenticateRequest(name=user, password="a long password")
        return (("token", (await stub.Authenticate(request)).token),)

    root: tuple[tuple[str, str], ...] = ()
    keys = [b"a", b"b", b"bx", b"c", b"d"]
    await stub.DeleteRange(rpc_pb2.DeleteRangeRequest(**ALL_KEYS))
    for key in keys:
        first_revision = (await stub.put(key)).header.revision - len(keys) + 1

    for user in ("root", "alice"):
        await call_auth("UserAdd", name=user, password="a long password")
    await call_auth("RoleAdd", name="root")
    await call_auth("UserGrantRole", user="root", role="root")
    await stub.AuthEnable(rpc_pb2.AuthEnableRequest())
    root = await token("root")
    alice = await token("alice")

    for granted, (first, last), allowed in cases:
        await call_auth("RoleAdd", name="r")
        for kind, key, end in granted:
            perm = {"permType": kind, "key": key.encode(), "range_end": end.encode()}
            await call_auth("RoleGrantPermission", name="r", perm=perm)
        await call_auth("UserGrantRole", user="alice", role="r")

        key_range = {"key": first.encode(), "range_end": last.encode()}
        start, range_end = span(**key_range)
        in_range = [key for key in keys if start <= key and (range_end is None or key < range_end)]
        expected = in_range if allowed else None

        call = stub.Range(rpc_pb2.RangeRequest(**key_range), metadata=alice)
        refused = await call.code() is grpc.StatusCode.PERMISSION_DENIED
        keys_read = None if refused else [kv.key for kv in (await call).kvs]

        watch = stub.Watch(metadata=alice)
        await watch.write(watch_request(**key_range, start_revision=first_revision))
        if (await watch.read()).canceled:
            keys_watched = None
        else:
            keys_watched = [event.kv.key for event in (await watch.read()).events] if in_range else []
        watch.cancel()

        assert (keys_read, keys_watched) == (expected, expected), (granted, first, last)
        await call_auth("RoleDelete", role="r")

    await stub.AuthDisable(rpc_pb2.AuthDisableRequest(), metadata=root)
