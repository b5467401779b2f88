"""Scripts that need no interpreter: the idioms of locks and counters, as functions on the keys.

A script is recognized by its tokens, whatever its spacing, quotes, capitals and comments, or by its SHA1.
"""

import re
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from kvstore.model import permissions
from kvstore.model.auth import DELETE
from kvstore.model.commands import NO_LEASE
from kvstore.redis.command import integer
from kvstore.redis.commands.keys import ttl_of
from kvstore.redis.commands.strings import increment
from kvstore.redis.commands.ttl import ttl_ms_of
from kvstore.redis.transactions.view import NewTtl, View
from kvstore.redis.wire.replies import OK, Reply

type Script = Callable[[View, list[bytes], list[bytes]], Reply]


class Idiom(NamedTuple):
    """A script in Python. `run` takes KEYS and ARGV; `needs` are the permissions on KEYS."""

    run: Script
    arguments_min: int
    needs: str


def _new_ttl(written: bytes) -> NewTtl:
    return NewTtl(ttl_ms_of(integer(written), 1, "pexpire"))


def _acquire(view: View, keys: list[bytes], argv: list[bytes]) -> Reply:
    """If all keys are absent, set them to the token argv[0] for argv[1] milliseconds, or forever if that is empty."""
    if any(view.has(key) for key in keys):
        return 0
    for key in keys:
        view.put(key, argv[0], _new_ttl(argv[1]) if argv[1] else NO_LEASE)
    return len(keys)


def _set_if_absent(view: View, keys: list[bytes], argv: list[bytes]) -> Reply:
    return OK if _acquire(view, keys[:1], argv) else None


def _renew(view: View, keys: list[bytes], argv: list[bytes]) -> Reply:
    """If all keys hold the token argv[0], let them live for argv[1] milliseconds from now."""
    if any(view.get(key) != argv[0] for key in keys):
        return 0
    for key in keys:
        view.put(key, argv[0], _new_ttl(argv[1]))
    return len(keys)


def _renew_if_positive(view: View, keys: list[bytes], argv: list[bytes]) -> Reply:
    """Like `_renew` for one key, but a time that is not positive succeeds and changes nothing."""
    if view.get(keys[0]) != argv[0]:
        return 0
    return _renew(view, keys[:1], argv) if integer(argv[1]) > 0 else 1


def _extend(view: View, keys: list[bytes], argv: list[bytes], renew: Script = _renew) -> Reply:
    """Like `renew` for one key. The time is added to the remaining time, unless there is an argv[2] other than 0."""
    if view.get(keys[0]) != argv[0]:
        return 0
    remaining_ms = view.remaining_ms(keys[0])
    if remaining_ms is None:
        return 0

    ttl_ms = integer(argv[1])
    if len(argv) < 3 or argv[2] == b"0":
        ttl_ms += remaining_ms
    return renew(view, keys[:1], [argv[0], b"%d" % ttl_ms])


def _release(view: View, keys: list[bytes], argv: list[bytes]) -> Reply:
    """Delete the keys that hold the token argv[0], and count them."""
    held = [key for key in dict.fromkeys(keys) if view.get(key) == argv[0]]
    for key in held:
        view.delete(key)
    return len(held)


def _compare_then(
    command: str, if_absent: Reply, if_other: Reply, view: View, keys: list[bytes], argv: list[bytes]
) -> Reply:
    """Apply `command` (del, expire or pexpire) to the first key if it holds the token argv[0].

    Otherwise reply `if_absent` for a missing key, and `if_other` for one with another value.
    """
    value = view.get(keys[0])
    if value != argv[0]:
        return if_absent if value is None else if_other

    if command in _EXPIRY:
        ttl_ms = ttl_of(view, _EXPIRY[command], argv[1], command)
        if ttl_ms:
            view.set_ttl(keys[0], ttl_ms)
            return 1
        # A time in the past deletes the key, which the idiom's `needs` do not cover.
        view.context.permit(permissions.on_key(DELETE, keys[0]))
    view.delete(keys[0])
    return 1


def _increment(view: View, keys: list[bytes], argv: list[bytes], *, only_if_present: bool = False) -> Reply:
    return increment(view, keys[0], integer(argv[0]), only_if_present=only_if_present)


_EXPIRY: Final = {"expire": "EX", "pexpire": "PX"}
_ACQUIRE: Final = Idiom(_acquire, 2, "read write")
_RENEW: Final = Idiom(_renew, 2, "read write")
_EXTEND: Final = Idiom(_extend, 2, "read write")
_RELEASE: Final = Idiom(_release, 1, "read delete")
_UNLOCK: Final = Idiom(partial(_compare_then, "del", 0, 0), 1, "read delete")

BY_SHA1: Final = {
    # redis-py, redis.lock and redis.asyncio.lock: 2.10 to 8.1
    "5688a2541c9edd77746bcd2385e65ff3639a664f": _ACQUIRE,
    "c3f8721cbb97f72bc19e972846bd7aaf91901658": _RELEASE,
    "1cac51482acf5858da00f6d685d68f886cd6b6b2": _RENEW,
    "4a484ac024e9b025224cd9f8e1d59dbf3c15d00d": _EXTEND,  # up to 3.4
    "a4e8783852e6b949f9ef3a97212805108459a890": _EXTEND,
    # 8.2
    "86adac77e1e4eac7090cbbe12386ad98a2b4124c": Idiom(_renew_if_positive, 2, "read write"),
    "f335028e570b0f7f958d558097d9857b8dd9b09b": Idiom(partial(_extend, renew=_renew_if_positive), 2, "read write"),
    # node-redlock 1 to 3
    "862f31bf38e9b63ce28d6e9e5143551bb34ef981": Idiom(_set_if_absent, 2, "write"),
    "a7aba3bc5d6e99b3003da8b9d80a63b9f4092ecf": _RENEW,
    "cf0e94b2e9ffc7e04395cf88f7583fc309985910": _RELEASE,
    # 4.0, 4.1, 4.2
    "d01fb69e6ecc8bad3ca9bacba9f4f9e96862313f": _ACQUIRE,
    "acaf90b4697bb48bb5f603e9e613a54df7536c70": _RENEW,
    "517e7ed95f00c0c4a209c6a7afcc6ab797d30b85": _RELEASE,
    "e5a322e2634ef59a516e8ea150cb085afafee684": _ACQUIRE,
    "1d48b4c6fea2cdadc46b3346de5c2eaf121c7bb3": _RENEW,
    "ce46f80993d5dac20dd066eb301a4e37994bdbed": _RENEW,
    "0f0f23b9048b36752b5be114f357ba083449f908": _RELEASE,
    # 5
    "96da70f7716f27d278a5218544df37fd8b0a5e4c": _ACQUIRE,
    "aed6f382e410db8ba7926d4e5e9aab410bf2a78a": _RENEW,
    "e4612211c9f8f51c257e26e056b0a654b3187242": _RELEASE,
    # Laravel, phpredis, redsync, redlock-rb, aiocache, symfony/lock
    "647c65a442733a1aa440f99908d249d13b4d6c4a": _UNLOCK,
    "b70c2384248f88e6b75b9f89241a180f856ad852": _UNLOCK,
    "00583931c4e4d483f6233879c133c71ed5393f9d": _UNLOCK,
    "8e4905cee18e7c3188d10f2b8b170e403baed34f": _UNLOCK,
    "ae3671744a5dbb24ea37ef607b8b10ac7856d43e": _UNLOCK,
    "bec85b1c518b7ba0348a49c79b24adbb1ca95d3b": _UNLOCK,
}

# The normal form of a script is its tokens in lower case, separated by spaces, without comments, semicolons and commas.
# Strings lose their quotes and get a `$`; brackets go, as no idiom is ambiguous without them.
# So `return redis.call("GET", KEYS[1])` becomes `return redis.call $get keys 1`.

_IDIOM_BYTES_MAX: Final = 2_048
# Matches a comment, or one of three groups: a word in double quotes, a word in single quotes, any other token.
_TOKEN: Final = re.compile(r"""--\[\[.*?\]\]|--[^\n]*|"(\w+)"|'(\w+)'|([\w.]+|[=~]=|[^\s()\[\],;])""", re.DOTALL)
_LOCAL: Final = re.compile(r"^local (\w+) = (redis\.p?call \$(?:get|exists) keys 1) (.*)")

# The parts of "if the key holds the token, delete or renew it; otherwise return a constant", in normal form.
_GET: Final = r"redis\.p?call \$get keys 1"
_EQUAL: Final = rf"(?:{_GET} == argv 1|argv 1 == {_GET})"
_UNEQUAL: Final = rf"(?:not {_GET} or )?(?:{_GET} ~= argv 1|argv 1 ~= {_GET})"
_CALL: Final = r"redis\.p?call \$(?:(?:del|unlink) keys 1|p?expire keys 1 (?:tonumber )?argv 2)"
_ACT: Final = rf"(?:return {_CALL}|{_CALL} return (?:1|true))"
_VALUE: Final = r"0|- \d|false|nil"
_OTHERWISE: Final = rf"return (?P<other>{_VALUE})"
_IF_ABSENT: Final = rf"(?: elseif (?:{_GET} == false|not {_GET}) then return (?P<absent>{_VALUE}))?"
_COMPARISONS: Final = [
    re.compile(form)
    for form in (
        rf"if {_EQUAL} then {_ACT}{_IF_ABSENT}(?: else {_OTHERWISE})? end",
        rf"if {_EQUAL} then {_ACT}{_IF_ABSENT} end {_OTHERWISE}",
        rf"if {_UNEQUAL} then {_OTHERWISE} (?:end {_ACT}|else {_ACT} end)",
    )
]
_INCRBY: Final = r"return redis\.call \$incrby keys 1 argv 1"
_COUNTERS: Final = {
    # django-redis
    re.compile(_INCRBY): Idiom(_increment, 1, "read write"),
    re.compile(rf"if redis\.call \$exists keys 1 == 1 then {_INCRBY} else return false end"): Idiom(
        partial(_increment, only_if_present=True), 1, "read write"
    ),
}


def _normal_form(script: bytes) -> str:
    tokens = []
    for double_quoted, single_quoted, other in _TOKEN.findall(script.decode("latin-1").lower()):
        if other:
            tokens.append(other)
        elif double_quoted or single_quoted:  # otherwise it is a comment
            tokens.append("$" + (double_quoted or single_quoted))
    text = " ".join(tokens)

    # A leading `local name = redis.call(...)` is inlined, so that one form matches both spellings.
    local = _LOCAL.match(text)
    if local is None:
        return text
    name, call, rest = local.groups()
    return " ".join(call if token == name else token for token in rest.split(" "))


def _reply_of(value: str | None) -> Reply:
    """The reply for a script's constant in normal form, such as `- 1`. `value` is None if it returns nothing."""
    if value is None or value in ("false", "nil"):
        return None
    return int(value.replace(" ", ""))


def _comparison_idiom(text: str, match: re.Match[str]) -> Idiom:
    """The idiom for the normal form `text`, which has matched one of _COMPARISONS."""
    command = next((name for name in _EXPIRY if f"${name} " in text), "del")
    if_other = match["other"]
    if_absent = match.groupdict().get("absent") or if_other  # not every script treats an absent key separately
    run = partial(_compare_then, command, _reply_of(if_absent), _reply_of(if_other))
    if command in _EXPIRY:
        return Idiom(run, arguments_min=2, needs="read write")
    return Idiom(run, arguments_min=1, needs="read delete")


def recognize(script: bytes) -> Idiom | None:
    """The idiom that `script` spells; None if it needs an interpreter."""
    if len(script) > _IDIOM_BYTES_MAX:
        return None

    text = _normal_form(script)
    for form in _COMPARISONS:
        if (match := form.fullmatch(text)) is not None:
            return _comparison_idiom(text, match)
    for form, idiom in _COUNTERS.items():
        if form.fullmatch(text):
            return idiom
    return None
