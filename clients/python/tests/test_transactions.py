"""Runs "Commit before you release" of docs/recipes.md on PostgreSQL and a real proxy.

Two workers each deposit 1. The second starts when the first releases its lock, and the first continues
once the second has finished or waits for the row. No result therefore depends on timing.
"""

import contextlib
import re
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

from cluster import Cluster
from postgres_server import find_programs, run_postgres

import redlockd

try:
    import psycopg
except ImportError:
    psycopg = None

PAGE = Path(__file__).parents[3] / "docs/recipes.md"
ACCOUNT = 7
WRITE_CHECK_ONLY = """
def deposit_with_write_check(db, account, amount):
    with redlockd.lock(f"accounts/{account}", wait=30) as lease, db.transaction():
        [balance] = db.execute("SELECT balance FROM accounts WHERE id = %s", [account]).fetchone()
        write = db.execute(
            "UPDATE accounts SET balance = %s, token = %s WHERE id = %s AND token <= %s",
            [balance + amount, lease.token, account, lease.token],
        )
        assert write.rowcount == 1, "the write was rejected"
"""


def load_function(name, lock):
    """Returns a function of the page or of `WRITE_CHECK_ONLY`, with `lock` as its `redlockd.lock`."""
    section = PAGE.read_text(encoding="utf-8").split("\n## Commit before you release\n")[1].split("\n## ")[0]
    blocks = re.findall(r"```python\n(.*?)```", section, re.S)

    namespace = {"redlockd": SimpleNamespace(lock=lock)}
    exec("\n".join([*blocks, WRITE_CHECK_ONLY]), namespace)
    return namespace[name]


@unittest.skipUnless(psycopg and find_programs(), "psycopg or PostgreSQL is not installed")
class Transactions(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        servers = contextlib.ExitStack()
        cls.addClassCleanup(servers.close)
        cls.database = servers.enter_context(run_postgres(find_programs()))
        cluster = servers.enter_context(Cluster())

        cls.client = redlockd.Client([cluster.url])
        cls.addClassCleanup(cls.client.close)

    def setUp(self):
        self.observer = self.connect()
        self.observer.execute("DROP TABLE IF EXISTS accounts")
        self.observer.execute("CREATE TABLE accounts (id int, balance int, token bigint NOT NULL DEFAULT 0)")
        self.observer.execute("INSERT INTO accounts VALUES (%s, 0)", [ACCOUNT])

    def connect(self):
        connection = psycopg.connect(self.database, autocommit=True)
        self.addCleanup(connection.close)
        return connection

    def balance(self):
        return self.observer.execute("SELECT balance FROM accounts").fetchone()[0]

    def wait_until_done_or_blocked(self, worker):
        deadline = time.monotonic() + 60
        while not worker.done() and not self.observer.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone():
            self.assertLess(time.monotonic(), deadline, "the second worker neither finished nor waited for the row")
            time.sleep(0.01)

    def deposit_twice(self, name, *, outer_transaction):
        second_worker = None

        @contextlib.contextmanager
        def lock_then_start_second_worker(*arguments, **options):
            nonlocal second_worker
            with self.client.lock(*arguments, **options) as lease:
                yield lease

            second_worker = pool.submit(load_function(name, self.client.lock), self.connect(), ACCOUNT, 1)
            self.wait_until_done_or_blocked(second_worker)

        db = self.connect()
        transaction = db.transaction() if outer_transaction else contextlib.nullcontext()
        with ThreadPoolExecutor() as pool, transaction:
            load_function(name, lock_then_start_second_worker)(db, ACCOUNT, 1)

        second_worker.result()

    def test_a_commit_before_the_release_keeps_both_deposits(self):
        self.deposit_twice("deposit", outer_transaction=False)
        self.assertEqual(self.balance(), 2)

    def test_a_release_before_the_commit_loses_a_deposit(self):
        self.deposit_twice("deposit", outer_transaction=True)
        self.assertEqual(self.balance(), 1)

    def test_a_token_check_on_the_write_alone_loses_a_deposit_and_rejects_nothing(self):
        self.deposit_twice("deposit_with_write_check", outer_transaction=True)
        self.assertEqual(self.balance(), 1)

    def test_a_token_check_on_the_read_keeps_both_deposits_inside_an_outer_transaction(self):
        self.deposit_twice("fenced_deposit", outer_transaction=True)
        self.assertEqual(self.balance(), 2)

    def test_a_token_check_on_the_read_rejects_a_former_holder(self):
        with self.client.lock(f"accounts/{ACCOUNT}", wait=30) as old_lease:
            late_deposit = load_function("fenced_deposit", lambda name, wait: contextlib.nullcontext(old_lease))
        load_function("fenced_deposit", self.client.lock)(self.connect(), ACCOUNT, 1)

        with self.assertRaisesRegex(RuntimeError, "a later holder"):
            late_deposit(self.connect(), ACCOUNT, 1)
        self.assertEqual(self.balance(), 1)
