import dramatiq
import ledger
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

broker = RedisBroker(url=ledger.URL, heartbeat_timeout=20_000, maintenance_chance=200_000)
broker.add_middleware(Results(backend=RedisBackend(url=ledger.URL)))
dramatiq.set_broker(broker)
work = dramatiq.actor(ledger.work, store_results=True, throws=ledger.BrokenJob)

if __name__ == "__main__":
    ledger.main(work.send, lambda n: work.send(n).get_result(block=True, timeout=120_000))
