import dramatiq
import ledger
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend
from dramatiq_broker import broker

broker.heartbeat_timeout = 20_000
broker.maintenance_chance = 200_000
broker.add_middleware(Results(backend=RedisBackend(client=broker.client)))
dramatiq.set_broker(broker)
work = dramatiq.actor(ledger.work, store_results=True, throws=ledger.BrokenJob)

if __name__ == "__main__":
    ledger.main(work.send, lambda n: work.send(n).get_result(block=True, timeout=120_000))
