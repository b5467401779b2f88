"""RQ's `Queue.empty`, a script that deletes a queue with the keys of all its jobs. That is more than a log entry holds
for a long queue, so it is recognized and applied in slices, like FLUSHDB. Each slice is atomic.
"""

import re
from functools import lru_cache, partial
from typing import Final

from kvstore import limits
from kvstore.model import permissions, steps
from kvstore.model.auth import DELETE, READ, WRITE
from kvstore.redis.command import Client, check_key
from kvstore.redis.transactions.view import View
from kvstore.redis.wire.replies import Reply
from kvstore.state.datatypes.collection_types import List

Affixes = tuple[tuple[bytes, bytes], ...]
"""(prefix, suffix) around a job's id, for each of its keys."""

_SCRIPT_BYTES_MAX: Final = 2_048
# Without comments and white space. Older versions of RQ leave the results.
_SCRIPT: Final = re.compile(
    rb"""localprefix="(?P<job>[\w:.{}-]+)"(?:localresult_prefix="(?P<result>[\w:.{}-]+)")?
    localq=KEYS\[1\]localcount=0whiletruedo
    localjob_id=redis\.call\("lpop",q\)ifjob_id==falsethenbreakend
    redis\.call\("del",prefix\.\.job_id(?(result),result_prefix\.\.job_id)\)
    redis\.call\("del",prefix\.\.job_id\.\.":dependents"\)
    count=count\+1endreturncount""",
    re.VERBOSE,
)
_IGNORED: Final = re.compile(rb'("[^"]*")|--[^\n]*|\s+')


@lru_cache(limits.REDIS_SCRIPTS_CACHED_MAX)
def _recognize(script: bytes) -> Affixes | None:
    match = _SCRIPT.fullmatch(_IGNORED.sub(rb"\1", script))
    if match is None:
        return None

    affixes = [(match["job"], b""), (match["job"], b":dependents")]
    if match["result"]:
        affixes.append((match["result"], b""))
    return tuple(affixes)


def recognize(script: bytes) -> Affixes | None:
    """The keys of a job, if `script` is RQ's."""
    return _recognize(script) if len(script) <= _SCRIPT_BYTES_MAX else None


async def purge(client: Client, arguments: list[bytes], queue: bytes, affixes: Affixes) -> Reply:
    """The number of deleted jobs. After an error, the slices before it stay deleted."""
    command = client.services.commands["EVAL"]
    executor = client.services.executor
    call = client.call(command, arguments)._replace(function=partial(_delete_slice, queue, affixes))

    total = 0
    while True:
        reply = await executor.execute(command, [queue], call, client.session)
        if type(reply) is not int:  # an error
            return reply
        total += reply
        if reply < limits.REDIS_FLUSHED_KEYS_MAX:
            return total


def _delete_slice(queue: bytes, affixes: Affixes, view: View, _arguments: list[bytes]) -> Reply:
    database = view.context.prefix
    permit = view.context.permit
    audited_keys = view.context.script_keys
    permit(permissions.all_of(permissions.on_key(READ, queue), permissions.on_key(WRITE, queue)))

    source = view.collection(queue, List)
    jobs = source.slice(range(min(len(source), limits.REDIS_FLUSHED_KEYS_MAX)))
    keys = [check_key(database + prefix + job + suffix) for job in jobs for prefix, suffix in affixes]
    permit(permissions.all_of(*(permissions.on_key(DELETE, key) for key in keys)))
    if audited_keys is not None:
        audited_keys.add([queue, *keys], writes=True)

    if jobs:
        view.defer([steps.ListTrim((queue,), len(jobs), -1), *(steps.Delete((key,)) for key in keys)])
    return len(jobs)
