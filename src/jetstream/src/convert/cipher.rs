//! Decrypts the files of a nats-server store that uses encryption at rest.
//!
//! Each stream, consumer and message block (a file of messages) has a random key, in a key file
//! beside its data. That key is *sealed* (encrypted and authenticated) with a second key, which
//! derives from the configured key, the account and the name of the data. Small files are sealed as
//! a whole. A block is instead encrypted with a stream cipher, so any range of it can be decrypted
//! on its own.

use std::path::Path;
use std::rc::Rc;

use aes::Aes256;
use aes::cipher::consts::U16;
use aes::cipher::{KeyIvInit, StreamCipher, StreamCipherSeek};
use aes_gcm::aead::{Aead, KeyInit};
use aws_lc_rs::hmac;
use chacha20::XChaCha20;
use chacha20poly1305::XChaCha20Poly1305;
use ringmesh_storage::Encryption;

use super::layout::is_absence;
use super::{Error, Result};

/// The configured keys, for the files of one account or Raft group.
#[derive(Clone, Default)]
pub(super) struct Keyring {
    /// `key` and `prev_key`. During a rotation, a store has files of both.
    keys: Rc<[hmac::Key]>,
    owner: String,
}

/// The key of one stream, consumer or block.
pub(super) struct DataKey {
    key: [u8; KEY_LEN],
    /// The nonce of the key file. A block's key stream uses the same nonce.
    nonce: Nonce,
}

/// A nonce, which also identifies the cipher: the files record the cipher only by the nonce's
/// length.
#[derive(Clone, Copy)]
enum Nonce {
    Aes([u8; 16]),
    ChaCha([u8; 24]),
}

/// The key file of a stream or consumer.
pub(super) const META_KEY: &str = "meta.key";
const KEY_LEN: usize = 32;
const TAG_LEN: usize = 16;

impl Keyring {
    pub(super) fn new(encryption: Option<&Encryption>) -> Self {
        let keys =
            encryption.into_iter().flat_map(|keys| [&keys.key].into_iter().chain(&keys.previous));
        let keys = keys.map(|key| hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes())).collect();
        Self { keys, owner: String::new() }
    }

    /// The same keys for the files of an account, or of a Raft group.
    pub(super) fn of(&self, owner: &str) -> Self {
        Self { keys: Rc::clone(&self.keys), owner: owner.into() }
    }

    /// Opens the key file of the data called `name`. `None` if there is no such file, in which case
    /// the data is plaintext.
    pub(super) fn open(&self, path: &Path, name: &str) -> Result<Option<DataKey>> {
        let file = match std::fs::read(path) {
            Err(error) if is_absence(&error) => return Ok(None),
            other => other.map_err(Error::io(path))?,
        };
        // A power cut can leave a file of zeros, which must not look like a wrong configured key.
        let is_written = file.iter().any(|byte| *byte != 0);
        let parts = file.split_last_chunk::<{ KEY_LEN + TAG_LEN }>().filter(|_| is_written);
        let parts = parts.and_then(|(nonce, sealed)| Some((Nonce::parse(nonce)?, sealed)));
        let (nonce, sealed) = parts.ok_or_else(|| Error::corrupt(path, "it is no key file"))?;
        let context = [self.owner.as_bytes(), name.as_bytes()].concat();
        let key = self.keys.iter().find_map(|configured| {
            let derived = hmac::sign(configured, &context).as_ref().try_into().ok()?;
            nonce.unseal(&derived, sealed)?.try_into().ok()
        });
        match key {
            Some(key) => Ok(Some(DataKey { key, nonce })),
            None => Err(Error::Encrypted { path: path.into(), has_key: !self.keys.is_empty() }),
        }
    }
}

impl DataKey {
    /// Decrypts a file that begins with its own nonce. `None` if it is not authentic.
    pub(super) fn unseal(&self, file: &[u8]) -> Option<Vec<u8>> {
        let nonce_len = match self.nonce {
            Nonce::Aes(nonce) => nonce.len(),
            Nonce::ChaCha(nonce) => nonce.len(),
        };
        let (nonce, sealed) = file.split_at_checked(nonce_len)?;
        Nonce::parse(nonce)?.unseal(&self.key, sealed)
    }

    /// Decrypts the bytes at `offset` of a block.
    pub(super) fn decrypt_block(&self, offset: u64, bytes: &mut [u8]) {
        fn apply(mut cipher: impl StreamCipher + StreamCipherSeek, offset: u64, bytes: &mut [u8]) {
            cipher.seek(offset);
            cipher.apply_keystream(bytes);
        }
        let key = &self.key.into();
        match self.nonce {
            Nonce::Aes(nonce) => {
                apply(ctr::Ctr128BE::<Aes256>::new(key, &nonce.into()), offset, bytes)
            }
            Nonce::ChaCha(nonce) => apply(XChaCha20::new(key, &nonce.into()), offset, bytes),
        }
    }
}

/// The plaintext of the file at `path`, which `key` has sealed unless it is `None`.
pub(super) fn plaintext(key: Option<&DataKey>, path: &Path, file: Vec<u8>) -> Result<Vec<u8>> {
    let Some(key) = key else { return Ok(file) };
    key.unseal(&file).ok_or_else(|| Error::corrupt(path, "its key does not decrypt it"))
}

impl Nonce {
    fn parse(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().map(Self::Aes).or_else(|_| bytes.try_into().map(Self::ChaCha)).ok()
    }

    fn unseal(self, key: &[u8; KEY_LEN], sealed: &[u8]) -> Option<Vec<u8>> {
        let opened = match self {
            Self::Aes(nonce) => {
                aes_gcm::AesGcm::<Aes256, U16>::new(key.into()).decrypt(&nonce.into(), sealed)
            }
            Self::ChaCha(nonce) => {
                XChaCha20Poly1305::new(key.into()).decrypt(&nonce.into(), sealed)
            }
        };
        opened.ok()
    }
}
