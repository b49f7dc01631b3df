//! Reads certificates and keys from PEM files, as leniently as Go does.
//!
//! The PEM library stops at the first damaged section, and takes a key's format from its label. So
//! each section goes to the library on its own. No error quotes the file: if a key has lost its
//! line breaks, the offending line is the whole key.

use std::path::Path;

use ringmesh_base::files::decode_text;
use rustls_pki_types::pem::{self, PemObject as _};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::options::TlsFileError;
use super::roots::Roots;

/// Reads a certificate chain. A damaged entry is an error, because peers need every link.
pub(super) fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsFileError> {
    let chain: Result<Vec<_>, _> = entries(file)?.into_iter().map(|(_, entry)| entry).collect();
    chain.map_err(|reason| unreadable(file, &reason))
}

/// The content of a `ca_file`.
pub(super) struct Bundle {
    /// The certificates that can serve as roots; at least one.
    pub(super) certificates: Vec<CertificateDer<'static>>,
    /// A warning for each entry that cannot.
    damaged: Vec<String>,
}

impl Bundle {
    /// Skips damaged entries, so that one of a hundred CAs does not keep the server from starting.
    pub(super) fn read(file: &Path) -> Result<Self, TlsFileError> {
        let mut bundle = Self { certificates: Vec::new(), damaged: Vec::new() };
        let mut last_reason = String::new();
        for (line, entry) in entries(file)? {
            let usable = entry.and_then(|certificate| {
                let added = Roots::empty().add(certificate.clone());
                added.map(|()| certificate).map_err(|_| "not a valid X.509 certificate".to_owned())
            });
            match usable {
                Ok(certificate) => bundle.certificates.push(certificate),
                Err(reason) => {
                    bundle.damaged.push(format!(
                        "{}:{line}: skipping a damaged CA certificate ({reason}): replace or \
                         remove it",
                        file.display()
                    ));
                    last_reason = reason;
                }
            }
        }
        if bundle.certificates.is_empty() {
            Err(unreadable(file, &last_reason))
        } else {
            Ok(bundle)
        }
    }
}

/// A warning for each entry of a `ca_file` that is skipped. There are none for a file that is
/// unusable as a whole, which loading it reports.
#[must_use]
pub fn damaged_authorities(file: &Path) -> Vec<String> {
    Bundle::read(file).map(|bundle| bundle.damaged).unwrap_or_default()
}

/// Reads the first private key. Its content decides its format, because Go programs choose the
/// label by hand, and Go ignores it.
pub(super) fn private_key(file: &Path) -> Result<PrivateKeyDer<'static>, TlsFileError> {
    const LABEL: &str = "PRIVATE KEY";
    let sections = sections(file)?;
    let section = sections.iter().find(|section| section.label().ends_with(LABEL));
    let section = section.ok_or_else(|| unreadable(file, "no private key in it"))?;
    if section.label().starts_with("ENCRYPTED") || section.text.contains(",ENCRYPTED") {
        return Err(unreadable(file, "the key is encrypted: decrypt it with `openssl pkey`"));
    }
    let text = section.text.replace(section.label(), LABEL);
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes());
    let key = key.map_err(|error| unreadable(file, describe(&error)))?;
    let key = PrivateKeyDer::try_from(key.secret_der()).map(|key| key.clone_key());
    key.map_err(|_| unreadable(file, "the key is not in PKCS #1, PKCS #8 or SEC 1 format"))
}

/// A certificate, or why its section holds none.
type Entry = Result<CertificateDer<'static>, String>;

/// The certificates of a file, each with its line; at least one.
fn entries(file: &Path) -> Result<Vec<(usize, Entry)>, TlsFileError> {
    let mut entries = Vec::new();
    for section in sections(file)?.iter().filter(|section| section.label() == "CERTIFICATE") {
        let entry = CertificateDer::from_pem_slice(section.text.as_bytes());
        entries.push((section.line, entry.map_err(|error| describe(&error).to_owned())));
    }
    if entries.is_empty() {
        return Err(TlsFileError::NoCertificate { file: file.to_owned() });
    }
    Ok(entries)
}

/// The text from a BEGIN line up to the next one.
struct Section {
    line: usize,
    text: String,
}

impl Section {
    fn label(&self) -> &str {
        self.text[BEGIN.len()..].split(['-', '\r', '\n']).next().unwrap_or_default()
    }
}

fn sections(file: &Path) -> Result<Vec<Section>, TlsFileError> {
    let bytes = std::fs::read(file).map_err(|error| unreadable(file, &error.to_string()))?;
    let mut sections = Vec::new();
    let mut number = 1;
    for line in decode_text(&bytes).split_inclusive(['\r', '\n']) {
        // `cat` leaves the byte order mark of each file in the middle of a bundle.
        let line = line.trim_start_matches('\u{feff}');
        if line.starts_with(BEGIN) {
            sections.push(Section { line: number, text: String::new() });
        }
        if let Some(section) = sections.last_mut() {
            section.text.push_str(line);
        }
        number += usize::from(line.ends_with('\n'));
    }
    Ok(sections)
}

const fn describe(error: &pem::Error) -> &'static str {
    match error {
        pem::Error::MissingSectionEnd { .. } => "a PEM section has no END line",
        _ => "invalid PEM data",
    }
}

fn unreadable(file: &Path, reason: &str) -> TlsFileError {
    TlsFileError::Unreadable { file: file.to_owned(), reason: reason.to_owned() }
}

const BEGIN: &str = "-----BEGIN ";
