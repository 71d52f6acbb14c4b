//! Controls the wall clock of a Redis server, through an `LD_PRELOAD` library.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use super::preload::REDIS_LIBRARIES;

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
        vec![
            ("LD_PRELOAD".to_owned(), REDIS_LIBRARIES.clone()),
            ("CLOCK_OFFSET_FILE".to_owned(), self.path.to_str().unwrap().to_owned()),
        ]
    }
}
