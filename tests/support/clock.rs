//! Lets a test step the wall clock of a Redis server, through an `LD_PRELOAD` library.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

/// Handle to one server's wall clock. The library built from `clock.c` reads the clock offset from
/// a memory-mapped file that this type writes.
pub struct FakeWallClock {
    offset_file: File,
    path: PathBuf,
    _directory: tempfile::TempDir,
}

impl FakeWallClock {
    pub fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("offset");
        std::fs::write(&path, [0; 4096]).unwrap();
        let offset_file = File::options().write(true).open(&path).unwrap();
        Self { offset_file, path, _directory: directory }
    }

    /// Sets the clock's offset from real time, in microseconds.
    pub fn set_offset(&self, micros: i64) {
        self.offset_file.write_all_at(&micros.to_ne_bytes(), 0).unwrap();
    }

    /// Returns the environment variables that make a server use this clock.
    pub fn environment(&self) -> Vec<(String, String)> {
        let value = |path: &PathBuf| path.to_str().unwrap().to_owned();
        vec![
            ("LD_PRELOAD".to_owned(), value(clock_library())),
            ("CLOCK_OFFSET_FILE".to_owned(), value(&self.path)),
        ]
    }
}

/// Compiles `clock.c` once per test run and returns the path of the library.
fn clock_library() -> &'static PathBuf {
    static LIBRARY: OnceLock<PathBuf> = OnceLock::new();
    LIBRARY.get_or_init(|| {
        let directory = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
        // Servers of another test run may have the library mapped, so replace it by an atomic
        // rename.
        let (new, library) = (
            directory.join(format!("clock-{}.so", std::process::id())),
            directory.join("clock.so"),
        );
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/support/clock.c");
        let status = Command::new("cc")
            .args(["-shared", "-fPIC", "-O2", "-Wall", "-o"])
            .arg(&new)
            .arg(source)
            .status();
        assert!(status.expect("a C compiler").success(), "{source} does not compile");
        std::fs::rename(new, &library).unwrap();
        library
    })
}
