"""Commands of Redis that are not supported, each with the reason for its error message."""

from typing import Final

_REASONS: Final = {
    "sorted sets are combined only by ZINTERSTORE and ZUNIONSTORE": """
        ZDIFF ZDIFFSTORE ZINTER ZINTERCARD ZRANGESTORE ZUNION""",
    "there are no geospatial indexes": """
        GEOADD GEODIST GEOHASH GEOPOS GEORADIUS GEORADIUSBYMEMBER GEOSEARCH GEOSEARCHSTORE""",
    "there is no HyperLogLog": "PFADD PFCOUNT PFMERGE",
    "there is no such command here": """
        COPY DUMP EXPIRETIME LCS MIGRATE MOVE OBJECT PEXPIRETIME RANDOMKEY RESTORE SORT SORT_RO SWAPDB WAITAOF
        XSETID""",
    "there are no functions or read-only scripts; use EVAL": "EVALSHA_RO EVAL_RO FCALL FCALL_RO FUNCTION",
    "channels are not sharded; use PUBLISH and SUBSCRIBE": "SPUBLISH SSUBSCRIBE SUNSUBSCRIBE",
    "every node has all keys, and any node takes any command; see /v1/cluster": """
        ASKING CLUSTER FAILOVER PSYNC REPLCONF REPLICAOF SLAVEOF SYNC""",
    "the node does this by itself, or kv does it": """
        ACL BGREWRITEAOF BGSAVE DEBUG LASTSAVE LATENCY LOLWUT MEMORY MODULE MONITOR SAVE SHUTDOWN SLOWLOG""",
}

UNSUPPORTED: Final = {name: reason for reason, names in _REASONS.items() for name in names.split()}
"""Name -> why not."""
