"""etcd3gw has no login of its own: the application puts a token into its HTTP session."""

import asyncio

import etcd3gw
from rounds import ENDPOINTS, PASSWORD, serve

host, port = ENDPOINTS.split(":")
client = etcd3gw.client(host=host, port=int(port))
login = client.post(client.get_url("/auth/authenticate"), json={"name": "etcd3gw", "password": PASSWORD})
client.session.headers["Authorization"] = login["token"]
lease = client.lease(ttl=120)
events, _cancel = client.watch("/etcd3gw/round")


def run_round(number):
    assert lease.refresh() > 0
    client.put("/etcd3gw/round", number, lease=lease)
    assert client.get("/etcd3gw/round") == [number.encode()]
    while next(events)["kv"]["value"] != number.encode():
        pass


asyncio.run(serve(run_round))
