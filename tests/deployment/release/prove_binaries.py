"""Takes a lock with each Linux binary of `make release`."""

import os
import re
import shutil

from harness import REPO
from release.installation import ARCHIVE, Installation, code_blocks, documented

OLDEST_GLIBC = os.environ["OLDEST_GLIBC"]
CONTENDED_EXIT_CODE = 1


def quick_start() -> str:
    """Returns the client commands of the README's quick start, as a script for the proxy in REDLOCKD_SERVER."""
    section = (REPO / "README.md").read_text().partition("## Quick start")[2].partition("\n## ")[0]
    code = "".join(code_blocks(section)).replace("\\\n", "")

    script = ""
    for command, is_contended in re.findall(r"(?m)^(?:\$ )?((?:redlockd|curl|grpcurl) (?!dev).*)\n(contended)?", code):
        expected = CONTENDED_EXIT_CODE if is_contended else 0
        script += f"{command}\n[ $? = {expected} ] || exit 1\n"

    return script.replace("curl -H", "curl --fail -H").replace("127.0.0.1:50051", "${REDLOCKD_SERVER#http://}")


class Binaries(Installation):
    def assert_works_under(self, loader: str) -> None:
        """Starts both programs of the directory `unpacked` through the command `loader`."""
        self.write_program("redlockd", f'exec {loader} {self.home}/unpacked/redlockd "$@"')

        self.assert_takes_a_lock()
        self.assertIn("--server", self.shell(f"{loader} unpacked/redlockd-bench load --help"))

    def test_the_checksums_cover_every_file(self) -> None:
        output = self.shell(f"cd '{ARCHIVE.parent}'; LC_ALL=C sha256sum --check SHA256SUMS")

        files = [file.name for file in ARCHIVE.parent.iterdir() if file.name != "SHA256SUMS"]
        self.assertCountEqual(output.splitlines(), [f"{name}: OK" for name in files])

    def test_other_users_can_read_every_file(self) -> None:
        self.assertEqual(self.shell(f"find '{ARCHIVE.parent}' ! -perm -o+r"), "")

    def test_a_user_without_root_and_rust_follows_the_quick_start(self) -> None:
        self.copy_release_file(ARCHIVE.name)
        self.copy_release_file("SHA256SUMS")
        shutil.copy(shutil.which("grpcurl"), self.home / "bin")
        self.write("quick-start", quick_start())
        self.write("session", documented("sha256sum") + "sh with-redlockd sh quick-start")

        session = 'env -i HOME="$PWD" PATH="$PWD/bin:/usr/bin:/bin" sh -e session'
        if os.geteuid() == 0:
            session = f"chown -R nobody .; setpriv --reuid nobody --regid nogroup --clear-groups {session}"
        output = self.shell(session)

        self.assertIn("granted: orders/42", output)
        self.assertIn("contended: orders/42", output)

    def test_the_amd64_archive_works_with_the_oldest_glibc(self) -> None:
        prefix = REPO / f"target/glibc-{OLDEST_GLIBC}"
        glibc = prefix / "x86_64-conda-linux-gnu/sysroot/lib64"
        loader = f"{glibc}/ld-linux-x86-64.so.2 --library-path {glibc}:{prefix}/lib"
        self.unpack(into="unpacked")

        self.assertIn(f"libc.so.6 => {glibc}", self.shell(f"{loader} --list unpacked/redlockd"))
        self.assert_works_under(loader)

    def test_the_arm64_archive_works_in_an_emulator(self) -> None:
        self.unpack(self.copy_release_file("*-linux-arm64.tar.gz"), into="unpacked")

        self.assert_works_under("qemu-aarch64 -L /usr/aarch64-linux-gnu")

    def test_the_binary_of_the_debian_package_works(self) -> None:
        """`make test-packages` tests the installation itself."""
        self.copy_release_file("*.deb")
        self.shell("dpkg-deb --extract redlockd_*.deb root; mv root/usr/bin/redlockd bin")

        self.assert_takes_a_lock()
