//! The TLS client configuration for connections to Redis nodes.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use redlock_types::tls_error::{self, TlsOptionNames, TlsProblem};
use rustls::{CertificateError, ClientConfig, RootCertStore};

use super::validity::ValidityPeriod;
use super::{TlsError, add_ca_certificates, certificates, file_error, private_key};
use crate::file_access::off_thread;

/// The interval between checks for changed files.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The paths of the PEM files for TLS connections to Redis.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA certificates that verify the nodes, or `None` to use the system's trust store.
    pub ca: Option<PathBuf>,
    /// The proxy's client certificate, for servers that require one.
    pub cert: Option<PathBuf>,
    /// The private key of the client certificate.
    pub key: Option<PathBuf>,
}

/// The TLS configuration for `rediss://` servers.
pub struct NodeTls {
    files: TlsFiles,
    /// The stamps of the files when they were first loaded.
    stamps: FileStamps,
    loaded: Mutex<LoadedFiles>,
}

/// The contents of the [`TlsFiles`].
#[derive(Clone)]
pub(crate) struct LoadedFiles {
    pub(super) config: ClientConfig,
    /// The CA certificates that `config` trusts.
    pub(super) roots: Arc<RootCertStore>,
    /// The validity period of the client certificate's chain, if there is one.
    pub(crate) client_validity: Option<ValidityPeriod>,
}

/// The modification time, size and inode of each file, used to detect changes.
type FileStamps = [Option<(SystemTime, u64, u64)>; 3];

impl NodeTls {
    /// Loads the certificate and key files.
    pub fn open(files: &TlsFiles) -> Result<Self, TlsError> {
        let stamps = files.stamps();
        Ok(Self { files: files.clone(), stamps, loaded: Mutex::new(files.read()?) })
    }

    /// Returns settings that always use `loaded`.
    pub(crate) fn fixed(loaded: LoadedFiles) -> Self {
        Self { files: TlsFiles::default(), stamps: [None; 3], loaded: Mutex::new(loaded) }
    }

    /// Returns the TLS configuration for a new connection.
    pub fn config(&self) -> ClientConfig {
        self.current().config
    }

    pub(crate) fn current(&self) -> LoadedFiles {
        self.loaded.lock().clone()
    }

    /// Reloads the files whenever they change, so that certificates can be rotated without a
    /// restart. If they are invalid (half written, for example), the previous ones stay in use.
    pub async fn follow_files(self: Arc<Self>) {
        let mut loaded_stamps = self.stamps;
        let mut last_error = None;
        while self.files != TlsFiles::default() {
            tokio::time::sleep(POLL_INTERVAL).await;

            let files = self.files.clone();
            let read = move || {
                let stamps = files.stamps();
                (stamps != loaded_stamps).then(|| (stamps, files.read()))
            };
            match off_thread("the TLS files for Redis", read).await {
                Some((stamps, Ok(loaded))) => {
                    *self.loaded.lock() = loaded;
                    loaded_stamps = stamps;
                    last_error = None;
                }
                Some((_, Err(why))) if last_error.as_ref() != Some(&why) => {
                    tracing::warn!(%why, "cannot load the changed TLS files for Redis; using the previous certificates");
                    last_error = Some(why);
                }
                _ => {}
            }
        }
    }
}

impl TlsFiles {
    fn stamps(&self) -> FileStamps {
        [&self.ca, &self.cert, &self.key].map(|file| {
            let metadata = std::fs::metadata(file.as_ref()?).ok()?;
            Some((metadata.modified().ok()?, metadata.len(), metadata.ino()))
        })
    }

    fn read(&self) -> Result<LoadedFiles, TlsError> {
        load(self.ca.as_deref(), self.cert.as_deref().zip(self.key.as_deref()))
    }
}

/// Formats an I/O error of a connection to Redis. A TLS error gets a description and a remedy.
pub(crate) fn describe_io_error(error: &std::io::Error) -> Arc<str> {
    const KEYS: TlsOptionNames = TlsOptionNames {
        ca: "nodes.tls_ca_file",
        identity: "nodes.tls_cert_file and nodes.tls_key_file",
        server_name: "the host of the Redis URL",
        plaintext_scheme: "redis://",
    };
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    let mut text = cause
        .and_then(describe_date_error)
        .unwrap_or_else(|| tls_error::describe(&error.to_string()));
    if let Some(problem) = TlsProblem::of(&error.to_string()) {
        text = format!("{text}; {}", problem.remedy(&KEYS));
    }

    if let Some(rustls::Error::InvalidCertificate(_)) = cause {
        text += ". If the provider publishes no CA, add ?ssl_cert_reqs=none to the URL, which lets \
                 anyone on the network path impersonate the server";
    }
    text.into()
}

/// Describes a certificate that is outside its validity period. The text of rustls contains the
/// current time, so each attempt would seem to have a new cause.
fn describe_date_error(error: &rustls::Error) -> Option<String> {
    let rustls::Error::InvalidCertificate(error) = error else { return None };
    let (problem, time) = match error {
        CertificateError::ExpiredContext { not_after, .. } => ("expired at", not_after),
        CertificateError::NotValidYetContext { not_before, .. } => ("not valid until", not_before),
        _ => return None,
    };
    let time = der::DateTime::from_unix_duration(Duration::from_secs(time.as_secs())).ok()?;
    Some(format!("invalid peer certificate: certificate {problem} {time}"))
}

/// Builds a client configuration that trusts `ca`, or the system's CAs if it is `None`. `identity`
/// is the client certificate and its key.
fn load(ca: Option<&Path>, identity: Option<(&Path, &Path)>) -> Result<LoadedFiles, TlsError> {
    let roots = Arc::new(roots(ca)?);
    let builder = ClientConfig::builder_with_provider(super::crypto_provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| file_error(Path::new("TLS"), error))?
        .with_root_certificates(roots.clone());

    let Some((cert, key)) = identity else {
        return Ok(LoadedFiles {
            config: builder.with_no_client_auth(),
            roots,
            client_validity: None,
        });
    };

    let chain = certificates(cert)?;
    let client_validity = ValidityPeriod::of_chain(&chain);
    let config = builder
        .with_client_auth_cert(chain, private_key(key)?)
        .map_err(|error| file_error(cert, error))?;
    Ok(LoadedFiles { config, roots, client_validity })
}

fn roots(ca: Option<&Path>) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    match ca {
        Some(file) => add_ca_certificates(&mut roots, file)?,
        None => {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
    }
    Ok(roots)
}
