"""etcd's gRPC API on a real cluster. This needs none of etcd's programs."""

from tests.support.programs.etcd import Stub, channel, etcd_endpoints


async def test_put_at_one_node_is_read_at_the_others(steady_cluster):
    first, *others = etcd_endpoints(steady_cluster(3, etcd=True))

    async with channel(first) as connection:
        written = await Stub(connection).put(b"color", b"blue")

    for endpoint in others:
        async with channel(endpoint) as connection:
            (record,) = (await Stub(connection).range(key=b"color")).kvs
        assert (record.value, record.mod_revision) == (b"blue", written.header.revision)
