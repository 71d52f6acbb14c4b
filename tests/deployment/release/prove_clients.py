"""Installs each client package of `make release` in a new project from projects/, and takes a lock."""

import shutil
import sys
from pathlib import Path

from harness import REPO
from release.installation import VERSION, Installation, documented

# Keeps the downloaded and compiled dependencies between runs.
CACHE = REPO / "target/prove-release"


class Clients(Installation):
    def create_project(self, language: str, package: str) -> None:
        shutil.copytree(Path(__file__).parent / "projects" / language, self.home, dirs_exist_ok=True)
        self.copy_release_file(package)
        self.unpack()

    def test_python(self) -> None:
        self.create_project("python", "*.whl")

        self.shell(f"{sys.executable} -m venv venv; . venv/bin/activate; {documented('pip install')}")

        self.assert_takes_a_lock("venv/bin/python -I main.py")

    def test_node(self) -> None:
        self.create_project("node", "redlockd-node-*")
        self.write("package.json", "{}")
        self.environment["npm_config_offline"] = "true"

        self.shell(documented("npm install"))

        self.assert_takes_a_lock("node main.mjs")

    def test_go(self) -> None:
        self.create_project("go", "redlockd-go-*")

        self.shell(f"go mod init application; {documented('go mod edit')} go build")

        self.assert_takes_a_lock("./application")

    def test_rust(self) -> None:
        self.create_project("rust", "redlockd-rust-*")
        package = '[package]\nname = "application"\nedition = "2024"\n'
        tokio = '[dependencies.tokio]\nversion = "1"\nfeatures = ["macros", "rt"]\n'
        self.write("Cargo.toml", package + documented("[dependencies]") + tokio)

        # Packaged crates have a fixed modification time, with which Cargo would reuse an earlier build.
        self.shell("tar --touch -xzf redlockd-rust-*")
        self.shell(f"cargo build --config profile.dev.debug=false --target-dir {CACHE}/rust")

        self.assert_takes_a_lock(f"{CACHE}/rust/debug/application")

    def test_java(self) -> None:
        self.create_project("java", "redlockd-java-*")
        pom = (self.home / "pom.xml").read_text()
        self.write("pom.xml", pom.replace("</project>", documented("<repositories>") + "</project>"))

        # Maven would prefer its copy of an earlier package with the same version.
        shutil.rmtree(CACHE / "maven/redlockd", ignore_errors=True)
        options = f"--quiet --strict-checksums -Dmaven.repo.local={CACHE}/maven -Dredlockd.version={VERSION}"
        self.shell(f"tar -xzf redlockd-java-*; mvn {options} dependency:copy-dependencies")

        self.assert_takes_a_lock("java -cp 'target/dependency/*' Main.java")
