//! The settings of encryption at rest: the configuration reads them, and storage applies them.

use std::fmt;

/// The AEAD algorithm. Its discriminant is stored on disk with each encrypted piece of a file, so
/// it must never change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Algorithm {
    /// `chachapoly`.
    #[default]
    ChaCha20Poly1305 = 1,
    /// `aes`.
    Aes256Gcm = 2,
}

/// The keys for encryption at rest.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Encryption {
    /// How new data is encrypted.
    pub algorithm: Algorithm,
    /// The key of new data.
    pub key: Box<str>,
    /// The previous key, during key rotation.
    pub previous: Option<Box<str>>,
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ChaCha20Poly1305 => "ChaCha20-Poly1305",
            Self::Aes256Gcm => "AES-GCM",
        })
    }
}

impl fmt::Debug for Encryption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Encryption({})", self.algorithm)
    }
}
