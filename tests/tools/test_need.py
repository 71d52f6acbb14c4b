"""Tests tools/need on imitations of Debian, macOS and another Linux."""

from machine import MachineTest

UPDATE = "apt-get update -qq"
INSTALL = "apt-get install -y -qq --no-install-recommends"


class Debian(MachineTest):
    def setUp(self) -> None:
        super().setUp()
        self.add_recorder("apt-get")
        self.add_recorder("service")
        self.add_program("sleep")

    def test_does_nothing_if_all_programs_exist(self) -> None:
        self.add_program("go")

        self.assertEqual(self.execute("tools/need", "go=golang-go"), "")
        self.assertEqual(self.calls(), [])

    def test_installs_and_stops_only_what_was_missing(self) -> None:
        self.add_program("nginx")

        self.execute("tools/need", "nginx=nginx", "etcd=etcd-server", "go=golang-go")

        self.assertEqual(self.calls(), [UPDATE, f"{INSTALL} etcd-server golang-go", "service etcd stop"])

    def test_uses_sudo_unless_run_as_root(self) -> None:
        self.add_program("id", "echo 1000")
        self.add_recorder("sudo")

        self.execute("tools/need", "go=golang-go")

        self.assertEqual([call.split()[0] for call in self.calls()], ["sudo", "sudo"])

    def test_waits_for_a_busy_package_manager(self) -> None:
        fail_twice = '[ $(wc -l < "$CALLS") -gt 2 ] || { echo "E: Could not get lock" >&2; exit 100; }'
        self.add_recorder("apt-get", fail_twice)

        self.assertIn("waiting", self.execute("tools/need", "go=golang-go"))
        self.assertEqual(self.calls(), [UPDATE, UPDATE, UPDATE, f"{INSTALL} golang-go"])

    def test_does_not_retry_other_errors(self) -> None:
        self.add_recorder("apt-get", "echo 'E: Unable to locate package' >&2; exit 100")

        self.assertIn("Unable to locate", self.execute("tools/need", "go=golang-go", status=1))
        self.assertEqual(self.calls(), [UPDATE])


class OtherSystems(MachineTest):
    def test_names_each_homebrew_formula_once_and_installs_nothing(self) -> None:
        self.add_program("uname", "echo Darwin")
        self.add_recorder("brew")

        output = self.execute(
            "tools/need", "redis-server=redis-server", "dh=debhelper", "redis-cli=redis-tools", status=1
        )

        self.assertEqual(
            output.splitlines(),
            [
                "needed and not on PATH: redis-server dh redis-cli. To continue:",
                "  brew install redis",
                "  install your system's equivalent of the Debian package debhelper",
            ],
        )
        self.assertEqual(self.calls(), [])

    def test_names_the_debian_package_on_another_linux(self) -> None:
        output = self.execute("tools/need", "go=golang-go", status=1)

        self.assertIn("Debian package golang-go", output)
