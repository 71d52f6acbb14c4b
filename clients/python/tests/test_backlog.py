"""More concurrent calls than the client has connections, checked on a virtual clock."""

import resource
import unittest
from unittest.mock import patch

from test_timing import GRANTED, HANG, TimingTestCase

from redlockd import proxy


class Backlog(TimingTestCase):
    CALLS = 20

    def setUp(self) -> None:
        patch.object(proxy, "_call_limit", lambda: 2).start()
        super().setUp()
        for replies in (self.first, self.second):
            replies["RenewBatch"] = replies["CallBatch"] = 0, {"code": "unimplemented", "message": ""}

    def acquire_all(self) -> None:
        tasks = [self.start_acquire() for _ in range(self.CALLS)]
        leases = [self.scheduler.finish(task) for task in tasks]
        self.assertEqual([lease.loss for lease in leases], [None] * self.CALLS)

    def test_time_behind_other_calls_causes_no_timeout(self) -> None:
        self.first["Acquire"] = 1.5, GRANTED
        self.acquire_all()
        self.assertEqual([message["attempt"] for message in self.messages("Acquire")], [1] * self.CALLS)

    def test_whole_backlog_leaves_a_hung_proxy_after_one_timeout(self) -> None:
        self.first["Acquire"] = HANG
        self.acquire_all()
        self.assertEqual(self.times("second", "Acquire"), [proxy.CALL_TIMEOUT] * self.CALLS)

    def test_limit_leaves_file_descriptors_to_the_program(self) -> None:
        patch.stopall()
        for descriptors, limit in ((64, 32), (256, 32), (1_024, 128), (65_536, 128), (resource.RLIM_INFINITY, 128)):
            with patch.object(resource, "getrlimit", return_value=(descriptors, descriptors)):
                self.assertEqual(proxy._call_limit(), limit)


if __name__ == "__main__":
    unittest.main()
