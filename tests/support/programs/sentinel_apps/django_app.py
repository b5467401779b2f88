"""An application for Django, in which each job is a request that caches a large page and updates a session.

The session must never disappear or revert, except to the value of a write that got no reply: that may take effect late.
"""

import ledger
from django.conf import settings
from django_settings import CACHES, SESSION_CACHE_ALIAS, SESSION_ENGINE

settings.configure(CACHES=CACHES, SESSION_ENGINE=SESSION_ENGINE, SESSION_CACHE_ALIAS=SESSION_CACHE_ALIAS)

from django.contrib.sessions.backends.cache import SessionStore  # noqa: E402
from django.core.cache import cache, caches  # noqa: E402

session = SessionStore()
acknowledged = None
unanswered = set()


def request(number):
    global acknowledged
    cache.set(f"page:{number}", bytes(50_000), 3_600)
    if acknowledged is not None:
        stored = caches["sessions"].get(session.cache_key, {}).get("job")
        if stored != acknowledged and stored not in unanswered:
            ledger.note("lost", acknowledged)

    session["job"] = number
    unanswered.add(number)
    session.save()
    unanswered.discard(number)
    acknowledged = number
    return ledger.work(number)


if __name__ == "__main__":
    ledger.main(request, request)
