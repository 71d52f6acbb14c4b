"""Tests this machine's archive, and the documented script for an application's CI."""

import socket
import tarfile
import urllib.parse

from release.installation import ARCHIVE, VERSION, Installation


class Archive(Installation):
    def test_both_programs_start(self) -> None:
        self.unpack()

        self.assertIn(f"redlockd {VERSION}", self.shell("bin/redlockd -V"))
        self.assertIn("--server", self.shell("bin/redlockd-bench load --help"))

    def test_the_files_have_neither_the_owner_nor_the_umask_of_the_builder(self) -> None:
        with tarfile.open(ARCHIVE) as archive:
            permissions = {(member.uid, member.gid, member.mode) for member in archive}

        self.assertEqual(permissions, {(0, 0, 0o644), (0, 0, 0o755)})


class CiScript(Installation):
    def setUp(self) -> None:
        super().setUp()
        self.unpack()

    def test_two_jobs_on_one_machine_both_get_the_same_lock(self) -> None:
        self.assert_takes_a_lock("redlockd run -n --ttl 1m orders/42 -- sh with-redlockd redlockd acquire orders/42")

    def test_failing_tests_fail_the_job_and_leave_nothing_behind(self) -> None:
        self.shell("sh with-redlockd sh -c 'echo $REDLOCKD_SERVER > address; exit 7'", exit_code=7)

        port = urllib.parse.urlsplit((self.home / "address").read_text().strip()).port
        with self.assertRaises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", port))
        self.assertEqual(list((self.home / "tmp").iterdir()), [])

    def test_a_redis_that_does_not_start_fails_the_job(self) -> None:
        self.write_program("redis-server", "exit 1")

        output = self.shell("sh with-redlockd touch tests-ran", exit_code=1)

        self.assertIn("redis", output.lower())
        self.assertFalse((self.home / "tests-ran").exists())

    def test_a_proxy_that_never_becomes_ready_fails_the_job(self) -> None:
        self.write_program("redlockd", "exec /bin/sleep 300")
        self.write_program("sleep", "")

        output = self.shell("sh with-redlockd true", exit_code=1)

        self.assertIn("not ready", output)
