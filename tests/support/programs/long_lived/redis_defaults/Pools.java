import java.util.Arrays;
import java.util.stream.Collectors;
import redis.clients.jedis.*;

class Pools {
    static DefaultJedisClientConfig.Builder login() {
        return DefaultJedisClientConfig.builder().user(System.getenv("REDIS_USER")).password(System.getenv("REDIS_PASSWORD"));
    }

    static JedisSentinelPool connect() {
        var nodes = Arrays.stream(System.getenv("REDIS_NODES").split(",")).map(HostAndPort::from).collect(Collectors.toSet());
        return new JedisSentinelPool("mymaster", nodes, login().database(11).build(), login().build());
    }
}
