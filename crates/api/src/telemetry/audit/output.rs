//! The destination of the audit log: a file or standard output.

use std::fs::{File, OpenOptions};
use std::io::{self, Write, stdout};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The audit log's destination: a file, which can be rotated at any time, or standard output.
pub(super) struct AuditOutput {
    /// The file's path, or `None` for standard output.
    path: Option<PathBuf>,
    file: File,
}

impl AuditOutput {
    /// Opens `path` for appending, or standard output for `-`. A new file is not world-readable,
    /// because it contains lock and caller names.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        if path == Path::new("-") {
            // The buffer of `Stdout` would hide how much of a failed write is lost.
            return Ok(Self { path: None, file: stdout().as_fd().try_clone_to_owned()?.into() });
        }
        let file = OpenOptions::new().create(true).append(true).mode(0o640).open(path)?;
        Ok(Self { path: Some(path.to_owned()), file })
    }

    /// Reopens the path if it no longer refers to the open file. On error, entries keep going to
    /// the old file.
    pub(super) fn reopen_if_rotated(&mut self) -> io::Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        let ours = self.file.metadata()?;
        let is_same_file = std::fs::metadata(path)
            .is_ok_and(|there| (there.dev(), there.ino()) == (ours.dev(), ours.ino()));
        if !is_same_file {
            *self = Self::open(path)?;
        }
        Ok(())
    }

    /// Writes as much of `bytes` as possible. Returns the number of bytes written and the error
    /// that stopped the write, if any.
    pub(super) fn write(&mut self, bytes: &[u8]) -> (usize, io::Result<()>) {
        let mut written = 0;
        while written < bytes.len() {
            match self.file.write(&bytes[written..]) {
                Ok(0) => return (written, Err(io::ErrorKind::WriteZero.into())),
                Ok(count) => written += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return (written, Err(error)),
            }
        }
        (written, Ok(()))
    }
}
