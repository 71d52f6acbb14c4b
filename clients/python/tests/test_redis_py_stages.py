"""Workers in separate processes are replaced one by one, from stage to stage, under load."""

import subprocess
import sys
import unittest
from pathlib import Path

from mock_proxy import until
from redis_servers import IS_FULL, Deployment

WORKERS = 3 if IS_FULL else 2
#: The grants that each worker must get after each replacement.
GRANTS = 20 if IS_FULL else 10


class OneRedis(unittest.TestCase):
    topology = "single"

    def setUp(self):
        self.deployment = Deployment(is_cluster=self.topology == "cluster")
        self.addCleanup(self.deployment.close)

    def start_worker(self, index, stage):
        script = Path(__file__).with_name("stage_worker.py")
        command = [sys.executable, script, str(index), self.topology, "asyncio" if index % 2 else "blocking"]
        worker = subprocess.Popen(command, env=self.deployment.environment(stage))
        self.addCleanup(worker.wait)
        self.addCleanup(worker.kill)
        return worker

    def wait_for_grants(self, count):
        server = self.deployment.redis
        server.delete("grants")
        until("grants", lambda: sum(int(each) >= count for each in server.hvals("grants")) == WORKERS, 120)

    def count_overlaps(self, first, *later):
        workers = [self.start_worker(index, first) for index in range(WORKERS)]
        self.wait_for_grants(1)

        for stage in later:
            for index, worker in enumerate(workers):
                worker.terminate()
                self.assertEqual(worker.wait(60), 0)
                workers[index] = self.start_worker(index, stage)
                self.wait_for_grants(GRANTS)
        return int(self.deployment.redis.get("overlaps") or 0)

    def test_no_work_overlaps_on_the_way_there_and_back(self):
        self.assertEqual(self.count_overlaps("redis", "both", "redlockd", "both", "redis"), 0)

    def test_work_overlaps_without_the_middle_stage(self):
        self.assertGreater(self.count_overlaps("redis", "redlockd", "redis"), 0)


if IS_FULL:

    class RedisCluster(OneRedis):
        topology = "cluster"
