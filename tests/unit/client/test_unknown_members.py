"""What a newer program has stored survives the change that an older one makes, wherever it is in the row."""

import json
from dataclasses import dataclass

import msgspec
import pytest

from kvstore.client._calls.unknown_members import WouldBeLost, with_unknown_members


class Email(msgspec.Struct, tag=True):
    to: str


class Phone(msgspec.Struct, tag=True):
    to: str


class Point(msgspec.Struct, array_like=True):
    x: int


@dataclass
class Quota:
    size: int


class User(msgspec.Struct, omit_defaults=True, rename="camel"):
    login_count: int = 0
    contact: Email | Phone | None = None
    by_id: dict[int, Email] = {}
    others: list[Email] = []
    quota: Quota | None = None
    place: Point | None = None


def email(to, **more):
    return {"type": "Email", "to": to, **more}


def updated(stored, **changes):
    old = msgspec.json.decode(stored, type=User)
    return with_unknown_members(stored, old, msgspec.structs.replace(old, **changes))


A = email("a", new=1)
B = email("b", new=2)
KEPT = {
    "top level": ({"loginCount": 1, "new": [1]}, {"login_count": 2}, {"loginCount": 2, "new": [1]}),
    "back to the default": ({"loginCount": 1, "new": 1}, {"login_count": 0}, {"new": 1}),
    "away from a stored default": ({"loginCount": 0}, {"login_count": 1}, {"loginCount": 1}),
    "untouched struct": ({"contact": A}, {"login_count": 1}, {"contact": A, "loginCount": 1}),
    "changed struct": ({"contact": A}, {"contact": Email("c")}, {"contact": email("c", new=1)}),
    "other type": ({"contact": A}, {"contact": Phone("1")}, {"contact": {"type": "Phone", "to": "1"}}),
    "dict": ({"byId": {"1": A, "2": B}}, {"by_id": {2: Email("c")}}, {"byId": {"2": email("c", new=2)}}),
    "dataclass": ({"quota": {"size": 1, "new": 1}}, {"quota": Quota(2)}, {"quota": {"size": 2, "new": 1}}),
    "item added": ({"others": [A]}, {"others": [Email("c"), Email("a")]}, {"others": [email("c"), A]}),
    "item removed": ({"others": [A, B]}, {"others": [Email("b")]}, {"others": [B]}),
    "items moved": ({"others": [A, B]}, {"others": [Email("b"), Email("a")]}, {"others": [B, A]}),
    "plain item changed": (
        {"others": [A, email("b")]},
        {"others": [Email("a"), Email("c")]},
        {"others": [A, email("c")]},
    ),
    "plain array": ({"place": [1]}, {"place": Point(2)}, {"place": [2]}),
}


@pytest.mark.parametrize(("stored", "changes", "expected"), KEPT.values(), ids=KEPT)
def test_change_is_made_and_unknown_members_stay(stored, changes, expected):
    assert json.loads(updated(f" {json.dumps(stored, indent=2)}\n".encode(), **changes)) == expected


@pytest.mark.parametrize(
    ("stored", "changes"),
    [({"others": [A]}, {"others": [Email("c")]}), ({"place": [1, 5]}, {"place": Point(2)})],
)
def test_changed_item_with_unknown_members_is_refused(stored, changes):
    with pytest.raises(WouldBeLost):
        updated(json.dumps(stored).encode(), **changes)


def test_unknown_number_keeps_its_digits():
    assert b'"new":0.10000000000000000001' in updated(b'{"new":0.10000000000000000001}', login_count=1)


def test_list_that_post_init_has_made_of_null_can_be_changed():
    class Post(msgspec.Struct):
        tags: list[str] | None

        def __post_init__(self):
            self.tags = self.tags or []

    assert with_unknown_members(b'{"tags":null,"new":1}', Post(None), Post(["a"])) == b'{"tags":["a"],"new":1}'
