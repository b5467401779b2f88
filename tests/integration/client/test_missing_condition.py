"""The revision of a pending write is None, which as `if_revision` means no condition. The client warns of that.

In all tests, pyproject.toml turns that warning into an error.
"""

import inspect

import msgspec
import pytest

from kvcli import main
from kvstore.client import Put
from kvstore.client.tables import Table
from kvstore.errors import BadRequest
from tests.support.steady import PATIENCE_S

CONDITIONAL_WRITES = [("put", ["k", "v"]), ("put_json", ["k", 1]), ("delete", ["k"])]


def next_line():
    return __file__, inspect.currentframe().f_back.f_lineno + 1


def places(caught):
    return [(warning.filename, warning.lineno) for warning in caught]


@pytest.mark.parametrize(("method", "arguments"), CONDITIONAL_WRITES)
def test_blocking_client_warns_once_at_the_line_of_its_caller(kv_store, method, arguments):
    client = kv_store.client(timeout_s=PATIENCE_S, level="one")
    pending = client.put("k", "first")

    with pytest.warns(DeprecationWarning, match="wait_receipt") as caught:  # noqa: PT031
        place = next_line()
        written = getattr(client, method)(*arguments, level="quorum", if_revision=pending.revision)

    assert places(caught) == [place]
    assert written.outcome == "committed"


@pytest.mark.parametrize(("method", "arguments"), CONDITIONAL_WRITES)
async def test_async_client_warns_once_at_the_line_of_its_caller(kv_store, method, arguments):
    async with kv_store.async_client(timeout_s=PATIENCE_S) as client:
        pending = await client.put("k", "first", level="one")

        with pytest.warns(DeprecationWarning, match="wait_receipt") as caught:  # noqa: PT031
            place = next_line()
            written = await getattr(client, method)(*arguments, if_revision=pending.revision)

    assert places(caught) == [place]
    assert written.outcome == "committed"


@pytest.mark.parametrize("batching", [False, True])
@pytest.mark.parametrize(
    "write_at_one",
    [
        pytest.param(lambda client: client.put("other", "v", level="ONE"), id="put"),
        pytest.param(lambda client: client.delete("other", level="one"), id="delete"),
        pytest.param(lambda client: client.batch([Put("other", "v", level="one")]), id="batch"),
    ],
)
def test_warnings_begin_with_the_first_write_at_one(kv_store, write_at_one, batching):
    client = kv_store.client(timeout_s=PATIENCE_S, batching=batching)
    client.put("k", "before", if_revision=None)
    client.get("k", level="one")
    with pytest.raises(BadRequest):
        client.put("k", "refused", level="one", if_absent=True)
    client.put("k", "before", if_revision=None)

    write_at_one(client)

    with pytest.raises(DeprecationWarning):
        client.put("k", "after", if_revision=None)
    assert client.get_text("k") == "before"


class Row(msgspec.Struct):
    number: int


async def test_calls_that_pass_no_none_never_warn(kv_store):
    async with kv_store.async_client(timeout_s=PATIENCE_S) as client:
        pending = await client.put("k", "v", level="one")
        receipt = await client.wait_receipt(pending.receipt)

        await client.put_json("k", 1, if_revision=receipt.revision)
        await client.put_json("k", 2)
        await client.delete("k")
        await Table(client, "rows/", Row).put("r", Row(1))
        async with client.lock("job", once="today"):
            assert await client.increment("n", ttl=60) == 1


def test_shell_that_has_written_at_one_never_warns(kv_store, monkeypatch, tmp_path):
    monkeypatch.setenv("KV_ENDPOINTS", kv_store.endpoint)
    script = tmp_path / "script"
    script.write_text("put k 1 --level one\nput k 2\ndelete k\n")

    with script.open() as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        assert main.run(["shell", "--timeout", f"{PATIENCE_S:g}"]) == 0
