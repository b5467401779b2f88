"""Static type tests for the blocking client, whose methods are generated from those of AsyncClient.

mypy checks this module; it is never run. If an invalid call is no longer rejected, mypy reports its `type: ignore` as
unused.
"""

from collections.abc import Iterator
from typing import assert_type

from kvstore.client import Client, Leader
from kvstore.model.results import Record


def accepted_calls(client: Client) -> None:
    assert_type(client.get_value("k", level="one"), bytes | None)
    assert_type(client.get_value("k", default=b""), bytes)
    assert_type(client.get_text("k", "none"), str)
    assert_type(client.scan(prefix="k"), Iterator[tuple[bytes, Record]])
    assert_type(client.elect("k").leader(), Leader | None)
    assert_type(client.mirror("k")["a"], str)
    assert_type(client.mirror("k", decode=int).get("a"), int | None)
    assert_type(client.mirror("k", decode=int).get("a", 0), int)
    assert_type(client.txn().gets[0].record, Record | None)
    assert_type(Client.from_env(), Client)
    assert_type(client.lock("k")(len)("text"), int)


def rejected_calls(client: Client) -> None:
    client.put("k", "v", levle="one")  # type: ignore[call-arg]
    client.put("k", "v", level="qourum")  # type: ignore[arg-type]
    client.put("k", 1)  # type: ignore[arg-type]
    client.put("k")  # type: ignore[call-arg]
