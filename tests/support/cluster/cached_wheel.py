"""Lets the tests of one process share a wheel of kvstore, which `kv cluster init` takes a second to pack."""

import functools

from kvcluster.production import wheel

cached_pack = functools.cache(wheel.pack)


def use_cached_wheel(monkeypatch):
    monkeypatch.setattr(wheel, "pack", cached_pack)
