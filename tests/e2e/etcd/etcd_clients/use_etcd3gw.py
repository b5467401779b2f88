"""A sample program that uses etcd3gw over the JSON gateway. Arguments: HOST PORT."""

import sys
import threading

import etcd3gw

host, port = sys.argv[1:]
client = etcd3gw.client(host=host, port=int(port))

assert client.create("gw/a", "1")
assert not client.create("gw/a", "2")
assert client.get("gw/a") == [b"1"]
assert client.get("gw/none") == []
assert client.replace("gw/a", "1", "2")
assert not client.replace("gw/a", "1", "3")
client.put("gw/b", "0")
found = client.get_prefix("gw/", sort_order="descend", sort_target="value")
assert [(value, about["key"]) for value, about in found] == [(b"2", b"gw/a"), (b"0", b"gw/b")]

lease = client.lease(ttl=30)
client.put("gw/lease", "", lease=lease)
assert lease.refresh() == 30
assert 0 < lease.ttl() <= 30
assert lease.keys() == [b"gw/lease"]
assert lease.revoke()
assert client.get("gw/lease") == []

first = client.lock("gw", ttl=30)
second = client.lock("gw", ttl=30)
assert first.acquire()
assert first.is_acquired()
assert not second.acquire()
assert first.release()
assert second.acquire()
assert second.release()

events, cancel = client.watch_prefix("gw/")
threading.Timer(0.2, lambda: client.delete("gw/a")).start()
assert next(events)["type"] == "DELETE"
cancel()

assert client.status()["version"].startswith("3.5.")
assert len(client.members()) == 3
assert client.delete_prefix("gw/")
