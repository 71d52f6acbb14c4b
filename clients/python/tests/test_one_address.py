"""The replacement of connections, for an address that leads to several proxies."""

import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

from mock_case import LONG_CALL_TIMEOUT, UNAVAILABLE, MockTestCase, override
from mock_proxy import granted

FREE = 200, {"free": {}}


class OneAddressTest(MockTestCase):
    def test_one_timeout_closes_all_idle_connections(self) -> None:
        # The mock serves each connection on its own thread.
        dead: set[threading.Thread] = set()
        together = threading.Barrier(8)
        unanswered = []

        def respond_together(_: object) -> object:
            dead.add(threading.current_thread())
            together.wait()
            return FREE

        def respond_if_new(message: object) -> object:
            return unanswered.append(message) if threading.current_thread() in dead else FREE

        proxy = self.start(override(get=respond_together))
        client = self.client(proxy)
        with ThreadPoolExecutor(together.parties) as threads:
            list(threads.map(client.leader, ["a"] * together.parties))

        proxy.handler = override(get=respond_if_new)
        self.set_call_timeout(1)
        self.assertIsNone(client.leader("a"))
        self.assertLessEqual(len(unanswered), 1)

    def test_a_working_connection_is_kept_if_its_replacement_times_out(self) -> None:
        connections: list[threading.Thread] = []

        def respond_on_the_first_connection(_: object) -> object:
            connections.append(threading.current_thread())
            if len(connections) == 1:
                return UNAVAILABLE
            return FREE if connections[-1] is connections[0] else None

        client = self.client(self.start(override(get=respond_on_the_first_connection)))
        self.set_call_timeout(1)
        with patch("redlockd.proxy._RECONNECT_INTERVAL", 0):
            self.assertIsNone(client.leader("a"))
        self.assertEqual(len(set(connections)), 2)

    def test_a_proxy_with_hung_nodes_responds_before_the_timeout_and_is_replaced(self) -> None:
        proxy = self.start(override(get=[(504, {"code": "deadline_exceeded"}), FREE]))
        with patch("redlockd.proxy._RECONNECT_INTERVAL", 0):
            self.assertIsNone(self.client(proxy).leader("a"))
        self.assertTrue(0 < proxy.time_limits[0] < LONG_CALL_TIMEOUT * 1_000)
        self.assertEqual(proxy.accepted, 2)

    def test_wait_on_a_reused_connection_is_short_until_the_lock_is_contended(self) -> None:
        replies = [(503, {"code": "unavailable", "message": "no quorum"}), (200, {"contended": {}})]
        proxy = self.start(override(get=lambda _: FREE, acquire=lambda _: replies.pop(0) if replies else granted()))
        client = self.client(proxy)
        client.leader("a")

        with client.lock("a", wait=600):
            waits = [request["wait"] for request in proxy.messages("Acquire")]
        self.assertEqual(waits, ["1.500000s", "1.500000s", "10.000000s"])
