"""Tests the check that keeps binaries for a newer glibc out of a release."""

from pathlib import Path

from harness import REPO, CommandError, SandboxTest, run

CHECK = REPO / "tools/release/check-glibc"


class GlibcCheck(SandboxTest):
    def link_against(self, version: str) -> Path:
        """Returns a binary that needs one symbol, of the given glibc version."""
        versions = self.directory / "versions"
        versions.write_text(f"GLIBC_{version} {{ global: f; }};")
        library = self.directory / "library.so"
        binary = self.directory / f"needs-{version}"

        compiler = ["cc", "-shared", "-fPIC", "-nostdlib", "-x", "c", "-", "-x", "none"]
        run(*compiler, f"-Wl,--version-script={versions}", "-o", library, stdin="void f(void) {}")
        run(*compiler, library, "-o", binary, stdin="void f(void); void g(void) { f(); }")
        return binary

    def test_only_newer_versions_are_rejected(self) -> None:
        accepted = [self.link_against("2.9"), self.link_against("2.34")]
        run(CHECK, "2.34", *accepted)

        for version in ["2.35", "ABI_DT_RELR"]:
            with self.assertRaisesRegex(CommandError, f"needs GLIBC_{version},"):
                run(CHECK, "2.34", *accepted, self.link_against(version))

    def test_a_missing_binary_is_rejected(self) -> None:
        with self.assertRaises(CommandError):
            run(CHECK, "2.34", self.directory / "missing")
