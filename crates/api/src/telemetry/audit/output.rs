//! The destination of the audit log: a file or standard output.

use std::fs::{File, OpenOptions};
use std::io::{self, Write, stdout};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// The audit log's destination: a file, which can be rotated at any time, or standard output.
pub(super) enum AuditOutput {
    File { path: PathBuf, file: File },
    Stdout,
}

/// Writes to standard output and flushes, so that success means the data has left the process.
fn write_stdout(bytes: &[u8]) -> io::Result<usize> {
    let mut out = stdout().lock();
    out.write_all(bytes)?;
    out.flush()?;
    Ok(bytes.len())
}

impl AuditOutput {
    /// Opens `path` for appending, or standard output for `-`. A new file is not world-readable,
    /// because it contains lock and caller names.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        if path == Path::new("-") {
            return Ok(Self::Stdout);
        }
        let file = OpenOptions::new().create(true).append(true).mode(0o640).open(path)?;
        Ok(Self::File { path: path.to_owned(), file })
    }

    /// Reopens the path if it no longer refers to the open file. On error, entries keep going to
    /// the old file.
    pub(super) fn reopen_if_rotated(&mut self) -> io::Result<()> {
        let Self::File { path, file } = self else { return Ok(()) };
        let ours = file.metadata()?;
        let is_same_file = std::fs::metadata(&*path)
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
            let rest = &bytes[written..];
            let result = match self {
                Self::File { file, .. } => file.write(rest),
                Self::Stdout => write_stdout(rest),
            };
            match result {
                Ok(0) => return (written, Err(io::ErrorKind::WriteZero.into())),
                Ok(count) => written += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return (written, Err(error)),
            }
        }
        (written, Ok(()))
    }
}
