"""Patroni's etcd client, without PostgreSQL. It reads from a cache, which a watch keeps current."""

import asyncio
import time

from patroni.dcs import get_dcs
from rounds import ENDPOINTS, PASSWORD, serve

DEFAULTS = {"ttl": 30, "loop_wait": 10, "retry_timeout": 10}
etcd = {"hosts": ENDPOINTS, "username": "patroni", "password": PASSWORD}
dcs = get_dcs({"namespace": "/patroni/", "scope": "demo", "name": "pg1", "etcd3": etcd, **DEFAULTS})


def run_round(number):
    dcs.get_cluster()
    assert dcs.touch_member({"round": number})
    while [member.data for member in dcs.get_cluster().members] != [{"round": number}]:
        time.sleep(0.1)


asyncio.run(serve(run_round))
