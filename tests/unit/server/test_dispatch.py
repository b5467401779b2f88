"""Which process of a node gets a new connection."""

from unittest import mock

import pytest

from kvstore.workers.dispatch import Dispatcher


class DispatcherFixture:
    def __init__(self, workers: int) -> None:
        self.listeners = {"http": mock.Mock(), "redis": mock.Mock()}
        self.dispatcher = Dispatcher(self.listeners)
        self.workers = [mock.Mock(accepts=True) for _ in range(workers)]
        for worker in self.workers:
            self.dispatcher.add(worker)
        self.dispatcher.open()

    def connect(self, count: int, protocol: str = "http", address: str = "10.0.0.1") -> list[int]:
        """Open `count` connections. Return how many went to the main process and to each worker."""
        receivers = [self.listeners[protocol].adopt, *(worker.pass_connection for worker in self.workers)]
        for receiver in receivers:
            receiver.reset_mock()
        for _ in range(count):
            self.listeners[protocol].divert(mock.Mock(), address)
        return [receiver.call_count for receiver in receivers]


@pytest.mark.parametrize(
    ("workers", "shares"),
    [(1, [3, 3]), (2, [0, 3, 3]), (3, [0, 2, 2, 2])],
    ids=["one worker", "two workers", "three workers"],
)
async def test_main_process_serves_clients_only_if_there_is_just_one_worker(workers: int, shares: list[int]) -> None:
    assert DispatcherFixture(workers).connect(6) == shares


async def test_a_worker_that_does_not_respond_gets_nothing_and_catches_up_later() -> None:
    node = DispatcherFixture(workers=2)
    node.workers[0].accepts = False
    assert node.connect(4) == [2, 0, 2]

    node.workers[0].accepts = True
    assert node.connect(4) == [0, 3, 1]


async def test_a_connection_that_cannot_be_passed_is_served_by_the_main_process() -> None:
    node = DispatcherFixture(workers=1)
    node.workers[0].pass_connection.return_value = False
    assert node.connect(2)[0] == 2
    assert node.dispatcher.connections(node.workers[0]) == 0


async def test_redis_client_stays_with_its_process_while_it_accepts_connections() -> None:
    node = DispatcherFixture(workers=2)
    assert [node.connect(3, "redis", address) for address in ("a", "b", "a")] == [[0, 3, 0], [0, 0, 3], [0, 3, 0]]

    node.dispatcher.remove(node.workers[0])
    assert node.connect(2, "redis", "a") == [2, 0, 0]

    node.dispatcher.add(node.workers[0])
    assert node.connect(2, "redis", "a") == [2, 0, 0]
