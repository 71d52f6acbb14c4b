"""Runs the same user tasks on each profile, and tests the guards that the services need.

`REAL_SERVERS` lists further server programs to test.
"""

import json
import os
import re
import shlex
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial, partialmethod
from itertools import pairwise
from pathlib import Path

from harness import BINARY, LOCALHOST, RESUME, CheckFailed, Proxy, Redis, SandboxTest, code_block, execute
from parity.server import Server, wait_until

from .gateway import Gateway
from .profiles import ENTERPRISE, IMITATIONS, REDIS_6_0, Profile
from .service import TIMEOUT, Service, ServiceProxy, check, redlockd, start_server

#: The real servers, by the name of the directory above `bin`.
REAL = {
    re.sub(r"\W", "_", f"real_{Path(program).parent.parent.name}"): Profile(program=program)
    for program in os.environ.get("REAL_SERVERS", "").split()
}

OLDEST = REAL.get("real_redis_6_0", replace(REDIS_6_0, settings=()))

#: A time zone in which no day ends during the tests.
MIDDAY_ZONE = f"Etc/GMT{time.gmtime().tm_hour - 12:+}"

#: For each lock type, the requests that are granted together, and one that they exclude.
LOCK_TYPES = [
    (["exclusive"], "exclusive"),
    (["written"], "written --shared"),
    (["read --shared", "read --shared"], "read"),
    (["pool --slots 2", "pool --slots 2"], "pool --slots 2"),
    (["{left} {right}"], "{right}"),
    (["//tree/a", "//tree/b"], "//tree --subtree"),
]

READY_TIMEOUT = 20

PASSWORDS = [b"secret-token-%d" % number for number in range(5)]


class ServiceTest(SandboxTest):
    def log(self, name="proxy"):
        return (self.sandbox.directory / f"{name}.log").read_text()

    def serve(self, url, *flags):
        proxy = ServiceProxy(self.sandbox, url, *flags)
        proxy.start()
        proxy.wait_until_ready(READY_TIMEOUT)
        return proxy

    def assert_grants_nothing(self, url, *flags):
        """Asserts that a proxy exits, or refuses a lock once it has rejected the node."""
        proxy = ServiceProxy(self.sandbox, url, *flags)
        try:
            proxy.start()
        except CheckFailed:
            self.assertEqual(proxy.process.poll(), 69, self.log())
            return
        self.assertNotIn("lock_id", proxy.acquire("refused", "--wait", "1s"))
        wait_until(lambda: re.search("unfit|down", proxy.run("nodes").stdout), "the proxy rejects the node")
        self.assertNotIn("lock_id", proxy.acquire("refused"))
        proxy.process.stop()

    def succeeds(self, result):
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        return result.stdout

    def granted(self, proxy, *arguments):
        lease = proxy.acquire(*arguments)
        self.assertEqual(lease.get("outcome"), "granted", (arguments, lease, self.log()))
        return lease

    def token(self, proxy):
        lease = self.granted(proxy, "counted", "--wait", "30s")
        self.succeeds(proxy.run("release", lease["lock_id"]))
        return lease["fencing_token"]

    def watch_a_handover(self, first, second, while_waiting=lambda: None):
        self.sandbox.spawn("watch", [BINARY, "watch", "--server", second.address, "watched"])
        wait_until(lambda: re.search(r"\bcomplete", self.log("watch")), "the watch starts")
        lease = self.granted(first, "watched", "--owner", "holder")
        wait_until(lambda: "holder" in self.log("watch"), "the watch reports the first grant")

        with ThreadPoolExecutor() as pool:
            waiter = pool.submit(self.granted, second, "watched", "--wait", "60s", "--owner", "successor")
            wait_until(lambda: "successor" in first.run("waits").stdout, "the other proxy reports the waiter")
            while_waiting()
            self.succeeds(first.run("release", lease["lock_id"]))
            self.assertGreater(waiter.result()["fencing_token"], lease["fencing_token"])

        wait_until(lambda: "successor" in self.log("watch"), "the watch reports the second grant")
        self.assertRegex(self.log("watch"), "(?s)holder.*released.*successor")

    def advised_flags(self, url):
        output = check(url).stdout
        flags = [line.split("with: ")[1] for line in output.splitlines() if line.startswith("warning flags")]
        self.assertEqual(len(flags), 1, output)
        return shlex.split(flags[0])[1:]


class Table(ServiceTest):
    def run_profile(self, profile):
        service = Service(self.sandbox, profile)
        if problem := profile.problem or profile.query:
            refusal = check(service.plain_url, *RESUME)
            self.assertNotEqual(refusal.returncode, 0)
            self.assertIn(problem, refusal.stdout)
            self.assertNotIn("ACL", refusal.stdout)
            self.assert_grants_nothing(service.plain_url, *RESUME)
        if profile.problem:
            return

        replica_port, replica = start_server(self.sandbox, profile)
        replica.slaveof(LOCALHOST, service.server_port)
        self.wait_for_replica(service, replica)

        self.succeeds(check(service.url, *RESUME))
        first = self.serve(service.url, *RESUME)
        second = self.serve(service.url, *RESUME)
        self.use_lock_types(first, second)
        self.watch_a_handover(first, second)
        self.assertEqual([self.run_job(first), self.run_job(second)], ["ran\n", ""])

        kept = self.granted(first, "kept")
        tokens = [self.token(first)]
        self.wait_for_replica(service, replica)
        replica.slaveof()
        tokens += [self.token(first) for _ in range(3)]
        service.gateway.fail_over(replica_port)
        tokens += [self.token(second), self.token(first)]

        self.assertEqual(tokens, sorted(set(tokens)))
        self.assertEqual(second.acquire("kept")["outcome"], "contended")
        self.succeeds(second.run("renew", kept["lock_id"], "--ttl", "3m"))
        self.assertEqual(self.run_job(second), "")
        self.succeeds(check(service.url, *RESUME))

        replica.flushall()
        self.assertGreater(self.token(first), tokens[-1])

    def wait_for_replica(self, service, replica):
        count = str(service.admin.incr("replicated"))
        wait_until(lambda: replica.get("replicated") == count, "the replica catches up")

    def use_lock_types(self, first, second):
        for requests, excluded in LOCK_TYPES:
            leases = [self.granted(first, *request.split()) for request in requests]
            self.assertEqual(second.acquire(*excluded.split())["outcome"], "contended", excluded)
            self.assertIn(requests[0].split()[0], self.succeeds(second.run("list")))

            for lease in leases:
                self.succeeds(second.run("renew", lease["lock_id"], "--ttl", "3m"))
                self.succeeds(second.run("release", lease["lock_id"]))
            self.granted(second, *excluded.split())

    def run_job(self, proxy):
        return self.succeeds(
            proxy.run(
                "run",
                "-E",
                "0",
                "--ttl",
                "1m",
                "--once-per",
                "day",
                "--time-zone",
                MIDDAY_ZONE,
                "job",
                "--",
                "echo",
                "ran",
            )
        )


for name, profile in {**IMITATIONS, **REAL}.items():
    setattr(Table, f"test_{name}", partialmethod(Table.run_profile, profile))


class Recipe(ServiceTest):
    """Follows the manual's commands for a managed service, which use the default policy."""

    def follow(self, service):
        """Returns the result of the bootstrap, and a proxy with the same variables that has not started."""
        recipe = code_block("docs/redis-setups.md", "sh", "redlockd check").replace("$URL", service.url)
        variables = dict(word.split("=", 1) for word in shlex.split(recipe.splitlines()[0])[1:])
        bootstrap = execute(BINARY, "bootstrap", *TIMEOUT, env=variables)
        return bootstrap, Proxy(self.sandbox, "serve", *TIMEOUT, env=variables)

    def assert_grants(self, service):
        bootstrap, proxy = self.follow(service)
        self.succeeds(bootstrap)
        proxy.start()
        self.assertIn("granted", proxy.call("Acquire", name="job", wait="60s"))

    def assert_refuses(self, service, remedy):
        bootstrap, _ = self.follow(service)
        self.assertNotEqual(bootstrap.returncode, 0)
        self.assertIn(remedy, bootstrap.stderr)

    def test_a_service_that_shows_its_restarts_and_failovers_grants_locks(self):
        for name in ("elasticache", "memorystore", "heroku", "azure_cache_for_redis"):
            with self.subTest(name):
                self.assert_grants(Service(self.sandbox, IMITATIONS[name]))

    def test_the_other_services_name_the_override(self):
        for name in ("redis_cloud", "azure_managed_redis", "upstash", "dragonfly", "kvrocks"):
            with self.subTest(name):
                self.assert_refuses(Service(self.sandbox, IMITATIONS[name]), "resume")

    def test_a_service_that_hides_its_failovers_works_only_with_the_advised_flags(self):
        service = Service(self.sandbox, IMITATIONS["redis_cloud"])
        self.assert_grants_nothing(service.url, "--nodes-bootstrap", "now")
        self.assertIn("replication-id", self.log())

        self.token(self.serve(*self.advised_flags(service.url)))

    def with_replica(self, profile: Profile) -> Service:
        service = Service(self.sandbox, profile)
        _, replica = start_server(self.sandbox, Profile())
        replica.slaveof(LOCALHOST, service.server_port)
        wait_until(lambda: service.admin.info().get("slave0", {}).get("state") == "online", "the replica connects")
        return service

    def test_a_service_with_a_replica_grants_locks(self) -> None:
        self.assert_grants(self.with_replica(IMITATIONS["elasticache"]))

    def test_a_service_that_does_not_list_its_replica_needs_min_replicas_to_write(self) -> None:
        service = self.with_replica(replace(IMITATIONS["elasticache"], info={"slave0": None}))
        self.assert_refuses(service, "min-replicas-to-write")

        service.admin.config_set("min-replicas-to-write", 1)
        wait_until(lambda: service.admin.info().get("min_slaves_good_slaves"), "the primary accepts writes")
        self.assert_grants(service)

    def test_a_service_that_does_not_list_its_replica_is_refused_if_it_responds_after_the_start(self) -> None:
        profile = replace(IMITATIONS["elasticache"], info={"slave0": None})
        service, port = self.with_replica(profile), self.sandbox.reserve_port()
        proxy = ServiceProxy(self.sandbox, f"redis://{LOCALHOST}:{port}")
        proxy.start()
        wait_until(lambda: "down" in proxy.run("nodes").stdout, "the proxy runs without its node")

        self.sandbox.callback(Gateway(profile, port, service.server_port, None).close)
        wait_until(lambda: proxy.process.poll() is not None, "the proxy exits")
        self.assertIn("unsafe unfenced-primary", self.log())


class Guards(ServiceTest):
    def test_an_anonymous_server_works_only_alone_under_resume(self):
        service = Service(self.sandbox, IMITATIONS["upstash"])
        other = Service(self.sandbox, Profile())
        self.assertIn("--nodes-on-data-loss resume", redlockd("bootstrap", "--nodes-urls", service.url).stderr)
        self.assert_grants_nothing(service.url, "--nodes-bootstrap", "now")
        self.assert_grants_nothing(service.url, *RESUME, "--fencing-url", other.url)
        self.assert_grants_nothing(other.url, *RESUME, "--fencing-url", service.url)
        other.admin.flushall()
        self.assert_grants_nothing(f"{service.url},{other.url}", *RESUME)

        proxy = self.serve(*self.advised_flags(service.url))
        self.assertIn("works only as the single node", proxy.run("nodes on-data-loss", "wait").stderr)
        self.granted(proxy, "lock")

    def test_check_and_the_proxy_agree_on_the_acl_rule_of_the_oldest_counter_server(self) -> None:
        manual = (Path(__file__).parents[3] / "docs/operations.md").read_text()
        rule = re.findall(r"^ACL SETUSER proxy on >password (.*)", manual, re.MULTILINE)[1]
        node = Service(self.sandbox, Profile())
        counter = Service(self.sandbox, OLDEST)
        flags = (*RESUME, "--fencing-url", counter.url)

        # The gateway connects as the default user.
        counter.admin.execute_command("ACL", "SETUSER", "default", *rule.split(), "+acl", "-pexpireat")
        self.assertIn("warning permission", check(node.url, *flags).stdout)

        counter.admin.execute_command("ACL", "SETUSER", "default", *rule.split())
        self.assertNotIn("warning permission", check(node.url, *flags).stdout)
        self.token(self.serve(node.url, *flags))

    def test_a_stored_wait_on_an_anonymous_server_can_be_changed(self):
        profile = Profile()
        service = Service(self.sandbox, profile)
        self.succeeds(redlockd("bootstrap", "--nodes-urls", service.url, *TIMEOUT))
        proxy = self.serve(service.url)
        before = self.token(proxy)

        profile.info["run_id"] = None
        service.gateway.fail_over(service.server_port)
        wait_until(lambda: "`redlockd nodes on-data-loss resume`" in self.log(), "the proxy names the remedy")
        self.succeeds(proxy.run("nodes on-data-loss", "resume"))
        self.assertGreater(self.token(proxy), before)

    def test_a_database_serves_only_one_slot_or_none(self):
        queries = ["", "?slots=1", "?slots=2"]
        for query in queries[:2]:
            service = Service(self.sandbox, Profile())
            proxy = self.serve(service.url + query, *RESUME)
            service.admin.delete("redlockd:member")
            wait_until(partial(service.admin.get, "redlockd:member"), "the proxy restores the key")
            self.token(proxy)

            for other in set(queries) - {query}:
                self.assertIn(query or "without ?slots=", check(service.url + other, *RESUME).stdout)
                self.assert_grants_nothing(service.url + other, *RESUME)
            self.token(proxy)

    def test_a_refused_slot_works_after_the_advised_steps(self):
        service = Service(self.sandbox, Profile())
        old = self.serve(service.url + "?slots=1", *RESUME)
        before = self.token(old)

        new = ServiceProxy(self.sandbox, service.url + "?slots=2", *RESUME)
        new.start()
        wait_until(lambda: "delete the key redlockd:member" in self.log(), "the proxy names the remedy")

        old.process.terminate()
        old.process.wait()
        service.admin.delete("redlockd:member")
        new.wait_until_ready(READY_TIMEOUT)
        self.assertGreater(self.token(new), before)

    def test_check_finds_all_flags_at_once(self):
        sharded = Service(self.sandbox, replace(IMITATIONS["upstash"], lua="lua51", is_sharded=True))
        self.token(self.serve(*self.advised_flags(sharded.url)))

        settings = ("--cluster-enabled", "yes", "--cluster-port", str(self.sandbox.reserve_port()))
        port, admin = start_server(self.sandbox, Profile(settings=settings))
        admin.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        wait_until(lambda: admin.execute_command("CLUSTER INFO")["cluster_state"] == "ok", "the cluster starts")
        self.token(self.serve(*self.advised_flags(f"redis://{LOCALHOST}:{port}"), *RESUME))

    def test_wait_recovers_from_an_eviction_without_info_in_scripts(self):
        # The manual's steps for a service that hides its failovers: no replicas, and the override of that check.
        service = Service(self.sandbox, replace(ENTERPRISE, info=ENTERPRISE.info | {"connected_slaves": "0"}))
        flags = ["--limits-max-ttl", "2s", "--limits-default-ttl", "2s", "--nodes-failover-margin", "1s"]
        proxy = self.serve(service.url, "--nodes-bootstrap", "now", "--allow-unsafe", "replication-id", *flags)

        service.admin.set("cached", "value", ex=3600)
        service.admin.config_set("maxmemory", 1)
        wait_until(lambda: service.admin.info()["evicted_keys"], "the server evicts a key")
        service.admin.config_set("maxmemory", 0)

        wait_until(lambda: "cannot vote until it has recovered" in self.log(), "the proxy detects the eviction")
        self.succeeds(proxy.run("acquire", "lock", "--wait", "60s"))


class OldestRedis(ServiceTest):
    """Tests the operations that use other commands on Redis 6.0, on the real server if it is listed."""

    def setUp(self):
        super().setUp()
        self.nodes = [Service(self.sandbox, OLDEST) for _ in range(3)]

        urls = ",".join(node.url for node in self.nodes)
        self.succeeds(redlockd("bootstrap", "--nodes-urls", urls, *TIMEOUT))
        self.proxy = self.serve(urls)

    def wait_for_copies(self, *names):
        keys = [f"lock:{name}" for name in names]
        wait_until(lambda: all(node.admin.exists(*keys) == len(keys) for node in self.nodes), "all nodes have the keys")

    def test_a_renewal_repairs_a_lease(self):
        lease = self.granted(self.proxy, "repaired")
        admin = self.nodes[0].admin

        def is_stored_after_renewal():
            self.succeeds(self.proxy.run("renew", lease["lock_id"], "--ttl", "3m"))
            return all(node.admin.exists("lock:repaired") for node in self.nodes)

        wait_until(is_stored_after_renewal, "all nodes have the lease")
        admin.delete("lock:repaired")

        wait_until(is_stored_after_renewal, "the lease is repaired")
        self.assertIn(admin.ttl("lock:repaired"), range(1, 182))

    def test_holds_and_shared_locks_are_listed_and_survive_a_flush(self):
        wait_until(lambda: self.proxy.run("nodes", "-o", "json").stdout.count('"up"') == 3, "every node votes")
        self.succeeds(self.proxy.run("hold", "frozen", "--for", "1h", "--reason", "audit"))
        for _ in range(2):
            self.granted(self.proxy, "catalog", "--shared")
        self.wait_for_copies("frozen", "catalog")

        self.nodes[0].admin.flushall()
        self.wait_for_copies("frozen", "catalog")
        wait_until(lambda: self.nodes[0].admin.zcard("lock:catalog") == 2, "both holders are restored")

        listed = self.succeeds(self.proxy.run("list"))
        for name in ("frozen", "catalog"):
            self.assertIn(name, listed)
            self.assertEqual(self.proxy.acquire(name)["outcome"], "contended")


class OldestSentinel(ServiceTest):
    def start_sentinel(self, primary_port):
        config = f"sentinel monitor main {LOCALHOST} {primary_port} 2\n"
        return Redis(self.sandbox, "--sentinel", config=config, program=OLDEST.program).port

    def url(self, sentinel_ports):
        addresses = []
        for sentinel_port in sentinel_ports:
            port = self.sandbox.reserve_port()
            self.sandbox.callback(Gateway(OLDEST, port, sentinel_port, None).close)
            addresses.append(f"{LOCALHOST}:{port}")
        return f"redis+sentinel://{','.join(addresses)}/main"

    def test_sentinels_are_distinguished_without_myid(self):
        primary_port, _ = start_server(self.sandbox, OLDEST)
        ports = [self.start_sentinel(primary_port) for _ in range(3)]

        self.assertIn("is the same as", check(self.url([ports[0]] * 3), *RESUME).stdout)
        self.token(self.serve(self.url(ports), *RESUME))


class SeveralNodesWithSlots(ServiceTest):
    def start_node(self, name):
        server = Server(self.sandbox, name, (LOCALHOST, self.sandbox.reserve_port()), [], on_eviction=print)
        self.addCleanup(server.admin.close)
        return server

    def wait_until_voting(self, proxy, servers):
        # The run IDs rule out a state from before a restart.
        expected = {(server.info("run_id"), "up") for server in servers}

        def states():
            nodes = map(json.loads, proxy.run("nodes", "-o", "json").stdout.splitlines())
            return {(node["run_id"], node["state"]) for node in nodes}

        wait_until(lambda: states() == expected, "every node votes")

    def restart_each_node(self, count):
        servers = [self.start_node(f"node-{number}") for number in range(count)]
        urls = ",".join(f"redis://{LOCALHOST}:{server.address[1]}?slots=16383" for server in servers)
        self.succeeds(redlockd("bootstrap", "--nodes-urls", urls, *TIMEOUT))
        # The proxy that grants a lock can refuse it to others without asking the nodes.
        first, second = (self.serve(urls, "--nodes-probe-interval", "100ms") for _ in range(2))
        self.wait_until_voting(first, servers)
        kept = self.granted(first, "kept")
        tokens = [self.token(second)]

        for server in servers:
            server.kill()
            server.start()
            self.assertNotIn("lock_id", second.acquire("kept"))

            for proxy in (first, second):
                self.wait_until_voting(proxy, servers)
            self.assertIn("kept", server.lock_names())
            self.assertEqual(second.acquire("kept")["outcome"], "contended")
            tokens.append(self.token(second))

        self.assertEqual(tokens, sorted(set(tokens)))
        self.succeeds(first.run("release", kept["lock_id"]))
        self.assertGreater(self.granted(second, "kept", "--wait", "30s")["fencing_token"], kept["fencing_token"])

    def test_a_lock_survives_empty_restarts_of_three_nodes(self):
        self.restart_each_node(3)

    def test_a_lock_survives_empty_restarts_of_five_nodes(self):
        self.restart_each_node(5)


class ExpiringPassword(ServiceTest):
    def setUp(self):
        super().setUp()
        self.service = Service(self.sandbox, Profile())
        self.gateway = self.service.gateway
        self.file = self.sandbox.directory / "password"
        self.gateway.passwords.add(PASSWORDS[0])
        self.file.write_bytes(PASSWORDS[0])

    def serve_with_password(self):
        return self.serve(self.service.url, *RESUME, "--nodes-password-file", str(self.file))

    def rotate(self, old, new):
        self.gateway.passwords.add(new)
        self.file.write_bytes(new + b"\n")
        wait_until(
            lambda: all(client.is_subscribed or client.password == new for client in self.gateway.clients.copy()),
            "every command connection presents the new token",
        )
        self.gateway.expire(old)

    def test_a_watch_and_a_waiter_survive_a_rotation(self):
        def rotate_and_resubscribe():
            self.rotate(*PASSWORDS[:2])
            wait_until(lambda: re.search(r"(?s)\bgap.*\bcomplete", self.log("watch")), "the watch continues")

        self.watch_a_handover(self.serve_with_password(), self.serve_with_password(), rotate_and_resubscribe)

    def test_four_rotations_under_load_fail_no_acquire(self):
        proxy = self.serve_with_password()
        grants = []
        stop = threading.Event()

        def work(name):
            while not stop.is_set():
                lease = self.granted(proxy, name)
                self.succeeds(proxy.run("release", lease["lock_id"]))
                grants.append(name)

        pool = self.enterContext(ThreadPoolExecutor())
        self.addCleanup(stop.set)
        workers = [pool.submit(work, f"lock-{number}") for number in range(4)]

        self.file.write_bytes(b"secret-token-wrong")
        wait_until(lambda: "refuses the changed password file" in self.log(), "the proxy reports the wrong token")

        for old, new in pairwise(PASSWORDS):
            self.rotate(old, new)
            grants.clear()
            wait_until(lambda: len(grants) >= 10, "locking continues")

        stop.set()
        for worker in workers:
            worker.result()
        self.assertNotIn("secret-token", self.log())
