"""A simulated cluster that serves every protocol, and requests that depend on a pending write of the key `k`."""

from tests.support.servers.simulated_protocols import MovingClient, Protocols
from tests.support.store.sim_levels import leader_and_followers

DELAY_S = 1.2  # longer than the wait for an unreachable node
REDIS_REQUESTS = (
    *("GET k", "MGET k x", "EXISTS k", "STRLEN k", "TYPE k", "TTL k", "GETBIT k 2", "DBSIZE", "KEYS *", "SCAN 0"),
    *("SET k 2 NX", "SET k 2 XX", "SET k 2 GET", "SETEX k 900 2", "MSETNX k 2 x 2", "APPEND k 2", "INCR k"),
    *("DEL k", "GETDEL k", "EXPIRE k 900", "RENAME k x", "FLUSHDB", "INCR k; INCR k"),
    *("LPUSH k 2", "LPOP k", "BLPOP k 0.01", "HGET k f", "SADD k 2", "XADD k 1-1 f 2", "XLEN k", "XREAD STREAMS k 0"),
    *("MULTI; GET k; EXEC", "MULTI; GET k; SET x 2; EXEC", "WATCH k; MULTI; SET k 2; EXEC"),
    *("MULTI; KEYS *; EXEC", "MULTI; KEYS *; SET x 2; EXEC"),
    "EVAL return(redis.call('GET','k')) 0",
    "EVAL return(redis.call('SET','x',#redis.call('KEYS','*'))) 0",
)


class Site:
    """Three nodes and a client. Tests that slow the handoff delay each batch by `delay_s`."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.run = cluster.run
        self.delay_s = DELAY_S
        self.protocols = Protocols(cluster)
        cluster.redis = self.protocols

        cluster.start_all()
        cluster.run_for(3.0)
        self.leader, self.holder, self.other = leader_and_followers(cluster)
        self.client = MovingClient(self.protocols)

    def put_at_one(self, key="k", name=None):
        self.run(self.client.at(name or self.holder).put(key, "1", level="one"))

    def get(self, name, key="k", **options):
        return self.run(self.client.at(name).get_text(key, **options))

    def seconds(self, request):
        began_s = self.cluster.time.now
        self.run(request)
        return self.cluster.time.now - began_s
