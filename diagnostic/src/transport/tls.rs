//! TLS settings of the server and the client, loaded from PEM files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::input::SmallFile;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use tokio_rustls::rustls::{self, ClientConfig, RootCertStore, ServerConfig};

/// TLS settings of a server.
#[derive(Clone, derive_more::Debug)]
#[debug("Tls {{ .. }}")]
pub struct Tls {
    pub(crate) acceptor: TlsAcceptor,
    /// True if every client must present a valid certificate.
    pub(crate) requires_certificate: bool,
}

/// PEM files of a server.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct TlsFiles {
    /// Certificate chain of the server, leaf first.
    pub certificate: PathBuf,
    /// Private key of the certificate.
    pub key: PathBuf,
    /// Certificate authorities for client certificates. Without this file, clients need no certificate.
    pub client_roots: Option<PathBuf>,
}

/// PEM files of a client.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ClientFiles {
    /// Certificate authorities for the server's certificate.
    pub roots: PathBuf,
    /// Certificate and private key of the client, if the server requires them.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// The TLS settings are invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read, or is not a PEM file of the expected kind.
    #[error("TLS file {}: {}", path.display(), describe(cause))]
    File {
        /// The file.
        path: PathBuf,
        /// The parser's error.
        cause: pem::Error,
    },
    /// A file contains no certificate.
    #[error("TLS file {}: contains no certificate", path.display())]
    Empty {
        /// The file.
        path: PathBuf,
    },
    /// The certificate and the key are not usable together.
    #[error("TLS: {0}")]
    Unfit(#[from] rustls::Error),
    /// The certificate authorities for clients cannot be used.
    #[error("TLS client certificate authorities: {0}")]
    Roots(#[from] VerifierBuilderError),
}

/// Describes a parse error without quoting the file. The parser's own message would print the content as a list of
/// numbers.
fn describe(error: &pem::Error) -> String {
    match error {
        pem::Error::Io(error) => error.to_string(),
        pem::Error::NoItemsFound => "contains no unencrypted private key in PEM".to_owned(),
        pem::Error::MissingSectionEnd { .. } => "a BEGIN line has no END line".to_owned(),
        pem::Error::IllegalSectionStart { .. } => {
            "a BEGIN line does not end in five dashes".to_owned()
        }
        pem::Error::Base64Decode(_) | pem::Error::SectionTooLarge | _ => error.to_string(),
    }
}

impl Tls {
    /// Loads the files of a server.
    pub fn load(files: &TlsFiles) -> Result<Self, TlsError> {
        let provider = Arc::new(ring::default_provider());
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()?;
        let builder = match &files.client_roots {
            None => builder.with_no_client_auth(),
            Some(path) => {
                let roots = Arc::new(roots(path)?);
                let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider);
                builder.with_client_cert_verifier(verifier.build()?)
            }
        };
        let key = private_key(&files.key)?;
        let mut config = builder.with_single_cert(certificates(&files.certificate)?, key)?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let acceptor = TlsAcceptor::from(Arc::new(config));
        Ok(Self {
            acceptor,
            requires_certificate: files.client_roots.is_some(),
        })
    }
}

/// Loads the files of a client.
pub(crate) fn client_config(files: &ClientFiles) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots(&files.roots)?);
    let Some((certificate, key)) = &files.identity else {
        return Ok(builder.with_no_client_auth());
    };
    Ok(builder.with_client_auth_cert(certificates(certificate)?, private_key(key)?)?)
}

fn roots(path: &Path) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path)? {
        roots.add(certificate)?;
    }
    Ok(roots)
}

fn read(path: &Path) -> Result<String, pem::Error> {
    let text = SmallFile::open(path).and_then(SmallFile::text_lossy);
    let text = text.map_err(pem::Error::Io)?;
    // Read as UTF-16, two dashes are this character. The parser would skip their section as a comment.
    if text.contains('\u{2d2d}') {
        let reason = "it is partly UTF-16 and partly UTF-8; save all of it as UTF-8";
        return Err(pem::Error::Io(std::io::Error::other(reason)));
    }
    // `cat` joins a file that lacks its last line feed to the next one in the same line.
    let text = text
        .replace("-----\u{feff}-----", "----------")
        .replace("----------BEGIN", "-----\n-----BEGIN");
    // Trim each line, because text that was pasted from a web page or from YAML may be indented.
    Ok(text.lines().flat_map(|line| [line.trim(), "\n"]).collect())
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let key = read(path).and_then(|text| PrivateKeyDer::from_pem_slice(text.as_bytes()));
    key.map_err(|cause| TlsError::File {
        path: path.to_owned(),
        cause,
    })
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let refused = |cause| TlsError::File {
        path: path.to_owned(),
        cause,
    };
    let text = read(path).map_err(refused)?;
    let read: Vec<_> = CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(refused)?;
    if read.is_empty() {
        let path = path.to_owned();
        return Err(TlsError::Empty { path });
    }
    Ok(read)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----";

    #[test]
    fn utf8_after_utf16_is_refused() {
        let first = format!("\u{feff}{CERTIFICATE}\r\n");
        let file = tempfile::NamedTempFile::new().unwrap();
        for order in [u16::to_le_bytes, u16::to_be_bytes] {
            for start in ["", "\u{feff}"] {
                let mut bytes = Vec::from_iter(first.encode_utf16().flat_map(order));
                bytes.extend(format!("{start}{CERTIFICATE}").bytes());
                std::fs::write(&file, bytes).unwrap();
                let error = certificates(file.path()).unwrap_err().to_string();
                assert!(error.ends_with("save all of it as UTF-8"), "{error}");
            }
        }
    }

    #[test]
    fn joined_files_keep_each_certificate() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for between in ["\n", "", "\r\n\u{feff}", "\u{feff}"] {
            std::fs::write(&file, [CERTIFICATE; 2].join(between)).unwrap();
            assert_eq!(certificates(file.path()).unwrap().len(), 2, "{between:?}");
        }
    }
}
