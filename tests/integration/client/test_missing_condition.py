"""A write never loses its condition, and a delete never widens, because a variable is None or empty."""

import msgspec
import pytest

from kvstore.client import Delete, Put, txn
from kvstore.client.tables import Table
from kvstore.errors import BadRequest, PreconditionFailed
from tests.support.steady import PATIENCE_S


def only_result(results):
    (result,) = results
    if isinstance(result, Exception):
        raise result
    return result


PUTS = {
    "put": lambda kv, revision: kv.put("k", "1", if_revision=revision),
    "put_json": lambda kv, revision: kv.put_json("k", 1, if_revision=revision),
    "batch put": lambda kv, revision: only_result(kv.batch([Put("k", "1", if_revision=revision)])),
}
WRITES = PUTS | {
    "delete": lambda kv, revision: kv.delete("k", if_revision=revision),
    "batch delete": lambda kv, revision: only_result(kv.batch([Delete("k", if_revision=revision)])),
}


@pytest.fixture(params=[False, True], ids=["single", "batching"])
def kv(kv_store, request):
    return kv_store.client(timeout_s=PATIENCE_S, batching=request.param)


@pytest.mark.parametrize("name", WRITES)
def test_revision_of_a_pending_write_is_refused_and_that_of_its_receipt_works(kv, name):
    pending = kv.put("k", "first", level="one")

    with pytest.raises(TypeError, match=r"'if_revision' is None.*wait_receipt"):
        WRITES[name](kv, pending.revision)

    assert WRITES[name](kv, kv.wait_receipt(pending.receipt).revision).outcome == "committed"


@pytest.mark.parametrize("name", PUTS)
def test_revision_zero_means_that_the_key_must_not_exist(kv, name):
    written = PUTS[name](kv, 0)

    with pytest.raises(PreconditionFailed, match="already exists"):
        PUTS[name](kv, 0)

    assert kv.get("k").mod_revision == written.revision


@pytest.mark.parametrize("name", ["delete", "batch delete"])
def test_delete_at_revision_zero_is_refused(kv, name):
    kv.put("k", "v")

    with pytest.raises(BadRequest, match="existing key, not 0"):
        WRITES[name](kv, 0)

    assert kv.get_text("k") == "v"


def test_reads_accept_none(kv):
    kv.put("k", "v")
    assert kv.get("k", revision=None, min_revision=None).value == b"v"


class Row(msgspec.Struct):
    number: int


async def test_table_refuses_none_and_takes_zero_for_an_absent_row(kv_store):
    async with kv_store.async_client(timeout_s=PATIENCE_S) as client:
        table = Table(client, "rows/", Row)
        await table.put("r", Row(1), revision=0)

        for revision, error, message in [(None, TypeError, "'revision' is None"), (0, PreconditionFailed, "rows/r")]:
            with pytest.raises(error, match=message):
                await table.put("r", Row(2), revision=revision)
            with pytest.raises(error, match=message):
                await table.delete("r", revision=revision)

        assert (await table.get("r")).row == Row(1)


RANGE_DELETES = {
    "delete_range": lambda kv, bounds: kv.delete_range(**bounds),
    "delete_keys": lambda kv, bounds: kv.delete_keys(**bounds),
    "step": lambda kv, bounds: kv.txn(then=txn.DeleteRange(**bounds)),
    "nested step": lambda kv, bounds: kv.txn(then=txn.Txn(txn.exists("x"), otherwise=txn.DeleteRange(**bounds))),
}


@pytest.mark.parametrize("name", RANGE_DELETES)
def test_empty_bound_deletes_nothing_and_the_advice_deletes_all_keys(kv_store, name):
    kv = kv_store.client(timeout_s=PATIENCE_S)
    for key in (b"\0", b"k", b"\xff"):
        kv.put(key, "v")

    for bounds in ({"prefix": ""}, {"prefix": b""}, {"start": "", "end": "z"}, {"start": ""}):
        with pytest.raises(BadRequest, match=r'is empty, so nothing was changed.*start="\\0"'):
            RANGE_DELETES[name](kv, bounds)
    with pytest.raises(BadRequest, match=r"'end' is empty.*omit it"):
        RANGE_DELETES[name](kv, {"start": "a", "end": ""})
    assert kv.delete_range(prefix="", dry_run=True).deleted == 3

    RANGE_DELETES[name](kv, {"start": "\0"})
    assert kv.range(prefix="").count == 0
