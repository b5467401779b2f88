"""etcd transactions on the store's state machine give the responses of etcd 3.5."""

import asyncio
from typing import Any

import pytest

from kvstore.errors import TooLarge
from kvstore.etcd.errors import EtcdError
from kvstore.etcd.proto.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    ResponseHeader,
    TxnRequest,
    TxnResponse,
)
from kvstore.etcd.records import LEASES_FROM
from kvstore.etcd.transactions import Plan
from kvstore.model import commands, txn_steps
from kvstore.model.commands import Command, LargeTxn, Op
from kvstore.model.operations import is_well_formed
from kvstore.model.primitives import Level, Stamp
from kvstore.model.results import OpResult, TxnAnswer
from kvstore.model.transactions import transaction, unpack_results
from tests.support.store.machines import new_machine


class Store:
    """One replica, with revisions numbered as in etcd."""

    def __init__(self) -> None:
        self.machine = new_machine()

    def apply(self, op: Op) -> OpResult:
        stamp = Stamp(self.machine.applied_index, counter=0, node="n1", sequence=0)
        return self.machine.apply(self.machine.applied_index + 1, 1, Command(commands.KIND_OPS, [op], stamp))[0]

    def put(self, key: bytes, value: bytes = b"v", **options: Any) -> int:
        return self.apply(commands.put(key, value, **options)).revision + 1

    def txn(self, *then: RequestOp, compare: tuple[Compare, ...] = (), otherwise: Any = ()) -> TxnResponse:
        plan = Plan(TxnRequest(compare=compare, success=then, failure=otherwise))
        result = self.apply(plan.transaction)
        succeeded, results = unpack_results(result.detail)
        done = TxnAnswer(succeeded, result.revision, Level.QUORUM, required=1, acked=1, answers=results)
        return asyncio.run(plan.response(done, ResponseHeader(revision=result.revision + 1)))


def put(key: bytes, value: bytes = b"v", **more: Any) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key, value=value, **more))


def read(key: bytes, range_end: bytes = b"", **more: Any) -> RequestOp:
    return RequestOp(request_range=RangeRequest(key=key, range_end=range_end, **more))


def delete(key: bytes, range_end: bytes = b"", **more: Any) -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key, range_end=range_end, **more))


def txn(*then: RequestOp, compare: tuple[Compare, ...] = (), otherwise: Any = ()) -> RequestOp:
    return RequestOp(request_txn=TxnRequest(compare=compare, success=then, failure=otherwise))


def test_lock_transaction_reads_its_own_put() -> None:
    """`etcdctl lock` sends this transaction."""
    store = Store()
    is_absent = Compare(key=b"lock/2", target=Compare.CREATE, create_revision=0)
    read_oldest = read(b"lock/", b"lock0", sort_target=RangeRequest.CREATE, sort_order=RangeRequest.ASCEND, limit=1)

    response = store.txn(put(b"lock/2"), read_oldest, compare=(is_absent,), otherwise=[read(b"lock/2"), read_oldest])
    (oldest,) = response.responses[1].response_range.kvs
    assert (oldest.key, oldest.create_revision, oldest.mod_revision, oldest.version) == (b"lock/2", 2, 2, 1)
    assert response.header.revision == 2

    response = store.txn(put(b"lock/1"), read_oldest, compare=(Compare(key=b"lock/1", target=Compare.CREATE),))
    assert response.responses[1].response_range.kvs[0].key == b"lock/2"
    assert response.responses[1].response_range.count == 2


def test_read_sees_earlier_steps_but_not_later_ones() -> None:
    store = Store()
    for key in (b"a", b"b", b"c"):
        store.put(key, b"old")

    read_all = read(b"\0", b"\0")
    response = store.txn(read_all, put(b"a", b"new"), delete(b"b"), put(b"d"), read_all, delete(b"c", b"d"), read_all)

    seen = [
        [(kv.key, kv.value) for kv in each.response_range.kvs]
        for each in response.responses
        if each.HasField("response_range")
    ]
    assert seen == [
        [(b"a", b"old"), (b"b", b"old"), (b"c", b"old")],
        [(b"a", b"new"), (b"c", b"old"), (b"d", b"v")],
        [(b"a", b"new"), (b"d", b"v")],
    ]

    record = response.responses[4].response_range.kvs[0]
    assert (record.create_revision, record.mod_revision, record.version) == (2, 5, 2)
    revisions = [getattr(each, each.WhichOneof("response")).header.revision for each in response.responses]
    assert revisions == [4, 5, 5, 5, 5, 5, 5]


def test_limit_applies_after_earlier_deletes() -> None:
    store = Store()
    for key in (b"a", b"b", b"c"):
        store.put(key)

    response = store.txn(delete(b"a", b"c"), read(b"\0", b"\0", limit=1)).responses[1].response_range
    assert ([kv.key for kv in response.kvs], response.count, response.more) == ([b"c"], 1, False)


def test_overlapping_deletes_each_report_their_own_keys() -> None:
    store = Store()
    for key in (b"a", b"b", b"c", b"d"):
        store.put(key)

    response = store.txn(delete(b"b", b"c"), delete(b"a", b"d", prev_kv=True), delete(b"a", b"\0"))
    deletions = [each.response_delete_range for each in response.responses]
    assert [each.deleted for each in deletions] == [1, 2, 1]
    assert [kv.key for kv in deletions[1].prev_kvs] == [b"a", b"c"]


def test_nested_transaction_compares_against_the_prior_state() -> None:
    """Patroni renews its leadership with such a transaction."""
    store = Store()
    store.put(b"leader", b"n1")
    is_leader = Compare(key=b"leader", target=Compare.VALUE, value=b"n2")
    free = Compare(key=b"leader", target=Compare.CREATE, create_revision=0)
    inner = txn(put(b"leader", b"n2"), compare=(free,), otherwise=[read(b"leader")])

    response = store.txn(put(b"leader", b"n2"), compare=(is_leader,), otherwise=[put(b"seen"), inner, read(b"seen")])
    assert not response.succeeded
    nested = response.responses[1].response_txn
    assert (nested.succeeded, nested.responses[0].response_range.kvs[0].value) == (False, b"n1")
    assert response.responses[2].response_range.count == 1

    store.apply(commands.delete(b"leader"))
    response = store.txn(compare=(is_leader,), otherwise=[inner, read(b"leader")])
    assert response.responses[0].response_txn.succeeded
    assert response.responses[1].response_range.kvs[0].value == b"n2"


@pytest.mark.parametrize(
    ("target", "member", "present"),
    [
        ("MOD", "mod_revision", 3),
        ("CREATE", "create_revision", 2),
        ("LEASE", "lease", LEASES_FROM + 1),
        ("VERSION", "version", 2),
    ],
)
@pytest.mark.parametrize("key_exists", [True, False])
def test_comparisons_use_etcds_numbering(target: str, member: str, present: int, key_exists: bool) -> None:
    """This includes numbers that no key can have: negative ones, and those between zero and the first valid one."""
    store = Store()
    if key_exists:
        store.apply(commands.grant(ttl_ms=10_000))
        store.put(b"k")
        store.put(b"k", lease=1)
    else:
        present = 0

    for operand in (-1, 0, 1, 2, 3, 4, 7, LEASES_FROM, LEASES_FROM + 1, LEASES_FROM + 2):
        holds = {
            "EQUAL": present == operand,
            "NOT_EQUAL": present != operand,
            "LESS": present < operand,
            "GREATER": present > operand,
        }
        for result, expected in holds.items():
            compare = Compare(key=b"k", target=target, result=result, **{member: operand})
            assert store.txn(compare=(compare,)).succeeded == expected, (result, operand)


def test_every_value_comparison_on_absent_key_is_false() -> None:
    for result in ("EQUAL", "NOT_EQUAL", "LESS", "GREATER"):
        assert not Store().txn(compare=(Compare(key=b"k", target="VALUE", result=result, value=b""),)).succeeded


@pytest.mark.parametrize(
    ("requests", "text"),
    [
        pytest.param([put(b"a"), put(b"a")], "duplicate key given in txn request", id="two puts"),
        pytest.param([put(b"b"), delete(b"a", b"c")], "duplicate key given in txn request", id="put and delete"),
        pytest.param([put(b"a"), txn(put(b"a"))], "duplicate key given in txn request", id="put and nested put"),
        pytest.param([put(b"%d" % n) for n in range(129)], "too many operations in txn request", id="too many"),
        pytest.param([put(b"")], "key is not provided", id="empty key"),
        pytest.param([RequestOp()], "key not found", id="empty request"),
        pytest.param(
            [txn(txn(put(b"a")))],
            "transactions nested more than one level deep; see docs/guides/etcd.md",
            id="nested twice",
        ),
        pytest.param(
            [put(b"a", b"", ignore_value=True)],
            "ignore_value and ignore_lease within a transaction; see docs/guides/etcd.md",
            id="ignore_value",
        ),
        pytest.param(
            [read(b"a", revision=1), put(b"b")],
            "earlier revisions in a transaction that does more than read single keys at them; see docs/guides/etcd.md",
            id="earlier revision",
        ),
    ],
)
def test_invalid_transaction_gets_etcds_error_text(requests: list[RequestOp], text: str) -> None:
    with pytest.raises(EtcdError) as raised:
        Plan(TxnRequest(success=requests))
    assert raised.value.text == f"etcdserver: {text}"


def test_both_branches_may_put_the_same_key() -> None:
    Plan(TxnRequest(success=[txn(put(b"a"), otherwise=[put(b"a")])], failure=[put(b"a")]))


def test_each_branch_accepts_128_requests() -> None:
    keys = [b"%03d" % number for number in range(128)]
    absent = tuple(Compare(key=key, target="MOD", mod_revision=0) for key in keys)
    puts = [put(key, prev_kv=True) for key in keys]
    reads = [read(key) for key in keys]
    store = Store()

    assert store.txn(*puts, compare=absent, otherwise=reads).succeeded
    again = store.txn(*puts, compare=absent, otherwise=reads)
    assert [each.response_range.kvs[0].key for each in again.responses] == keys


def test_only_transactions_beyond_the_ordinary_limits_are_large() -> None:
    def is_large(*requests: RequestOp) -> bool:
        op = Plan(TxnRequest(success=requests)).transaction
        assert is_well_formed(op)
        return type(op) is LargeTxn

    puts = [put(b"%d" % number) for number in range(127)]
    assert (is_large(put(b"a", bytes(1 << 20))), is_large(*puts, put(b"a"))) == (False, False)
    assert (is_large(put(b"a", bytes((1 << 20) + 1))), is_large(*puts, put(b"a", prev_kv=True))) == (True, True)
    assert not is_well_formed(transaction((), [txn_steps.Put(b"a", bytes((1 << 20) + 1), lease=0)], ()))


def test_value_limit_applies_to_puts_and_comparisons() -> None:
    for request in (
        TxnRequest(success=[put(b"a", bytes((3 << 19) + 1))]),
        TxnRequest(compare=[Compare(key=b"a", target="VALUE", value=bytes((3 << 19) + 1))]),
    ):
        with pytest.raises(TooLarge):
            Plan(request)
