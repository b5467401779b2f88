"""Every request that writes or is refused has an audit entry, in every protocol.

The requests are those of `permission_table`. test_permissions.py fails if a route, command or method has no row there.
"""

from contextlib import closing

import pytest

from kvstore.config.settings import AUDIT_DEFAULT, AUDIT_KINDS
from kvstore.model import commands
from kvstore.telemetry.audit import AuditSink
from tests.support.long_cases import long_except
from tests.support.open_files import needs_many_open_files
from tests.support.security import senders
from tests.support.security.permission_table import LEADER, OPERATIONS, RANGE, Etcd, Http

ETCD_SENDERS = [senders.grpc_sender, senders.gateway_sender]
SENDERS = [senders.http_sender, senders.redis_sender, senders.redis_transaction_sender, *ETCD_SENDERS]
# What needs no more than one of these permissions changes nothing.
READ_ONLY_NEEDS = {"", "read", "consume", "subscribe", "consume subscribe"}
# CLIENT LIST needs `admin`, but only reads. A session lets its client repeat writes, which have their own entries.
EXEMPT = {"CLIENT", "POST /v1/sessions", "DELETE /v1/sessions/1"}


class RecordedEntries(AuditSink):
    def __init__(self):
        super().__init__(AUDIT_DEFAULT)
        self.entries = []

    def note(self, **entry):
        self.entries.append(entry)

    def take_users(self, request):
        """The user of each entry about `request` since the last call."""
        what = f"{request.method} {request.route.path}" if isinstance(request, Http) else str(request)
        users = [entry["user"] for entry in self.entries if entry["what"] == what]
        self.entries.clear()
        return users


@pytest.fixture
def accounts():
    accounts = senders.accounts_with_stream()
    accounts.gate.audit = RecordedEntries()
    with closing(accounts.gate):
        yield accounts


def requests_for(sender):
    return [
        (operation, request)
        for operation in OPERATIONS
        for request in operation.requests
        if sender in senders.senders_for(request)
    ]


@pytest.mark.parametrize("sender", SENDERS)
@needs_many_open_files
async def test_every_write_has_one_entry_with_its_user_by_default(accounts, sender):
    store = accounts.store
    misrecorded = []
    async with sender(accounts) as send:
        for operation, request in requests_for(sender):
            # An earlier request may have deleted the key for which Observe waits.
            store.apply(commands.checked(commands.put(b"a/1", b"1"), store.auth.revision))
            index_before = store.machine.applied_index
            assert await send(request, accounts.token("root")) == senders.ALLOWED

            users = accounts.gate.audit.take_users(request)
            writes = operation.needs not in READ_ONLY_NEEDS or store.machine.applied_index > index_before
            if writes and users != ["root"] and str(request) not in EXEMPT:
                misrecorded.append((str(request), users))

    assert misrecorded == []


@pytest.mark.parametrize("sender", long_except(SENDERS, [senders.grpc_sender]))
async def test_every_refusal_has_one_entry_with_its_user(accounts, sender):
    misrecorded = []
    async with sender(accounts) as send:
        for operation, request in requests_for(sender):
            if operation.needs:
                assert await send(request, accounts.token("nobody")) == senders.FORBIDDEN
                if (users := accounts.gate.audit.take_users(request)) != ["nobody"]:
                    misrecorded.append((str(request), users))

    assert misrecorded == []


@pytest.mark.parametrize("sender", ETCD_SENDERS)
async def test_entries_of_etcd_calls_name_their_kind_and_keys(accounts, sender):
    expected = [
        (Etcd("Lock", name=b"a/l"), {"kind": "write", "keys": [b"a/l"], "code": None}),
        (Etcd("Unlock", key=b"b/1"), {"kind": "delete", "keys": [b"b/1"], "code": None}),
        (Etcd("Campaign", name=b"a/e", value=b"SECRET"), {"kind": "write", "keys": [b"a/e"]}),
        (Etcd("Proclaim", leader=LEADER, value=b"SECRET"), {"kind": "write", "keys": [b"a/e/1"], "code": "UNKNOWN"}),
        (Etcd("Resign", leader=LEADER), {"kind": "delete", "keys": [b"a/e/1"]}),
        (Etcd("Leader", name=b"a/e"), {"kind": "read", "keys": [b"a/e"]}),
        (Etcd("Observe", name=b"a/e"), {"kind": "watch", "keys": [b"a/e"]}),
        (Etcd("Snapshot"), {"kind": "admin", "keys": []}),
        (Etcd("UserGet", name="root"), {"kind": "auth", "keys": []}),
        (Etcd("DeleteRange", **RANGE), {"kind": "delete", "start": "a/", "end": "a0"}),
    ]
    audit = accounts.gate.audit
    audit.kinds = frozenset(AUDIT_KINDS)
    async with sender(accounts) as send:
        for request, _ in expected:
            await send(request, accounts.token("root"))

    for entry, (request, fields) in zip(audit.entries, expected, strict=True):
        assert entry == entry | fields | {"what": request.method, "user": "root"}
    assert "SECRET" not in str(audit.entries)
