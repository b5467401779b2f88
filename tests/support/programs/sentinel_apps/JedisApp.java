// A job is a write that is read back. The arguments and the ledger are those of ledger.py.
import java.io.FileWriter;
import java.io.IOException;
import redis.clients.jedis.JedisSentinelPool;
import redis.clients.jedis.exceptions.JedisException;

class JedisApp {
    static void note(String event, int job) throws IOException {
        try (var ledger = new FileWriter(System.getenv("JOBS_DIR") + "/events", true)) {
            ledger.write(System.nanoTime() / 1e9 + " " + event + " " + job + " " + ProcessHandle.current().pid() + "\n");
        }
    }

    static String twice(JedisSentinelPool pool, int job) {
        try (var jedis = pool.getResource()) {
            jedis.set("job:" + job, String.valueOf(2 * job));
            return jedis.get("job:" + job);
        }
    }

    public static void main(String[] arguments) throws Exception {
        var pool = Pools.connect();
        if (arguments[0].equals("result")) {
            System.out.println(twice(pool, 21));
            System.exit(0);
        }
        for (int job = 100; job < 100 + Integer.parseInt(arguments[0]); job++) {
            System.in.read();
            note("sent", job);
            try {
                var result = twice(pool, job);
                note("acknowledged", job);
                note(String.valueOf(2 * job).equals(result) ? "ran" : "lost", job);
            } catch (JedisException error) {
                System.out.println(error);
                note("failed", job);
            }
            Thread.sleep((long) (1000 * Double.parseDouble(arguments[1])));
        }
    }
}
