//! Encryption at rest.
//!
//! ```text
//! block = header | records, encrypted | tag (16 bytes) | salt (16 bytes)
//! ```
//!
//! Each time the journal is opened it derives a new key from the configured key and a random salt.
//! Block numbers are unique per key and serve as nonces. The checksum covers the ciphertext, which
//! distinguishes corruption from a wrong key.

use std::borrow::Cow;
use std::fmt;

use ring::file::Pages;
use ring_crypto::aead::{self, Aad, LessSafeKey, Nonce, Tag, UnboundKey};
use ring_crypto::hkdf;
use ring_crypto::rand::{SecureRandom, SystemRandom};

use super::block::{BlockHeader, HEADER};

/// The AEAD algorithm. The discriminant is stored in block headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u32)]
pub enum Algorithm {
    /// `chachapoly`.
    #[default]
    ChaCha20Poly1305 = 1,
    /// `aes`.
    Aes256Gcm = 2,
}

impl Algorithm {
    fn of(number: u32) -> Option<Self> {
        [Self::ChaCha20Poly1305, Self::Aes256Gcm].into_iter().find(|it| *it as u32 == number)
    }

    fn implementation(self) -> &'static aead::Algorithm {
        match self {
            Self::ChaCha20Poly1305 => &aead::CHACHA20_POLY1305,
            Self::Aes256Gcm => &aead::AES_256_GCM,
        }
    }
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ChaCha20Poly1305 => "ChaCha20-Poly1305",
            Self::Aes256Gcm => "AES-GCM",
        })
    }
}

/// The keys of a journal.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Encryption {
    /// How new blocks are encrypted.
    pub algorithm: Algorithm,
    /// The key of new blocks.
    pub key: Box<str>,
    /// The previous key, during key rotation.
    pub previous: Option<Box<str>>,
}

impl fmt::Debug for Encryption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Encryption({})", self.algorithm)
    }
}

type Salt = [u8; 16];
const TAG: usize = 16;
const SALT: usize = size_of::<Salt>();
/// The capacity of the derived key cache.
const CACHED_KEYS_MAX: usize = 64;

/// Encrypts and decrypts blocks. Without a key it passes them through.
#[derive(Debug, Default)]
pub(super) struct Cipher {
    current: Option<CurrentKey>,
    /// Derived keys of recently read epochs.
    cached: Vec<CachedKey>,
}

#[derive(Debug)]
struct CurrentKey {
    encryption: Encryption,
    salt: Salt,
    key: LessSafeKey,
}

#[derive(Debug)]
struct CachedKey {
    salt: Salt,
    key: LessSafeKey,
    is_current: bool,
}

/// A decrypted block.
pub(super) struct Opened<'a> {
    /// The header and the plaintext records.
    pub(super) bytes: Cow<'a, [u8]>,
    /// It should be rewritten with the current key and algorithm.
    pub(super) is_outdated: bool,
}

impl Cipher {
    /// Derives the key for a new epoch.
    pub(super) fn new(encryption: Option<&Encryption>) -> Result<Self, &'static str> {
        let Some(encryption) = encryption else { return Ok(Self::default()) };
        let mut salt = Salt::default();
        SystemRandom::new().fill(&mut salt).map_err(|_| "the system has no random numbers")?;
        let key = derive(&encryption.key, salt, encryption.algorithm)?;
        let current = CurrentKey { encryption: encryption.clone(), salt, key };
        Ok(Self { current: Some(current), cached: Vec::new() })
    }

    /// The bytes that encryption adds to a block.
    pub(super) const fn overhead(&self) -> usize {
        if self.current.is_some() { TAG + SALT } else { 0 }
    }

    /// The `cipher` field of new blocks; 0 for plaintext.
    pub(super) fn number(&self) -> u32 {
        self.current.as_ref().map_or(0, |current| current.encryption.algorithm as u32)
    }

    /// Encrypts a block's records in place and appends the tag and the salt.
    pub(super) fn seal(&self, number: u64, block: &mut Pages) -> Result<(), &'static str> {
        let Some(current) = &self.current else { return Ok(()) };
        let sealed = current.key.seal_in_place_separate_tag(
            nonce(number),
            Aad::empty(),
            &mut block[HEADER..],
        );
        block
            .extend_from_slice(sealed.map_err(|_| "a block is too long to be encrypted")?.as_ref());
        block.extend_from_slice(&current.salt);
        Ok(())
    }

    /// Decrypts a block that was read, if it is encrypted.
    pub(super) fn open<'a>(
        &mut self,
        header: &BlockHeader,
        block: &'a [u8],
    ) -> Result<Opened<'a>, &'static str> {
        const CORRUPT: &str = "an encrypted block is damaged";
        if header.cipher == 0 {
            return Ok(Opened { bytes: Cow::Borrowed(block), is_outdated: self.current.is_some() });
        }
        let algorithm = Algorithm::of(header.cipher).ok_or(CORRUPT)?;
        let (rest, salt) = block.split_last_chunk::<SALT>().ok_or(CORRUPT)?;
        let (records, tag) = rest.split_last_chunk::<TAG>().ok_or(CORRUPT)?;
        if records.len() < HEADER {
            return Err(CORRUPT);
        }
        let current = self
            .current
            .as_ref()
            .ok_or("it is encrypted: give its `key` in the jetstream block")?;
        let is_known =
            |it: &&CachedKey| it.salt == *salt && it.key.algorithm() == algorithm.implementation();
        let open = |key: &LessSafeKey| {
            let mut bytes = records.to_vec();
            let opened = key.open_in_place_separate_tag(
                nonce(header.number),
                Aad::empty(),
                Tag::from(*tag),
                &mut bytes[HEADER..],
                0..,
            );
            opened.is_ok().then_some(bytes)
        };
        let is_current =
            |it: &CachedKey| it.is_current && algorithm == current.encryption.algorithm;
        if let Some(known) = self.cached.iter().find(is_known) {
            let (bytes, is_outdated) = (open(&known.key).ok_or(CORRUPT)?, !is_current(known));
            return Ok(Opened { bytes: Cow::Owned(bytes), is_outdated });
        }
        let Encryption { key, previous, .. } = &current.encryption;
        for (secret, is_current_key) in [(Some(key), true), (previous.as_ref(), false)] {
            let Some(secret) = secret else { continue };
            let key = derive(secret, *salt, algorithm)?;
            if let Some(bytes) = open(&key) {
                let cached = CachedKey { salt: *salt, key, is_current: is_current_key };
                let is_outdated = !is_current(&cached);
                self.cached.truncate(CACHED_KEYS_MAX - 1);
                self.cached.insert(0, cached);
                return Ok(Opened { bytes: Cow::Owned(bytes), is_outdated });
            }
        }
        Err("it is encrypted with another key: give that as `prev_key` in the jetstream block")
    }
}

/// Derives an epoch's key with HKDF-SHA256.
fn derive(secret: &str, salt: Salt, algorithm: Algorithm) -> Result<LessSafeKey, &'static str> {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, &salt).extract(secret.as_bytes());
    let key = secret.expand(&[b"ringmesh journal"], algorithm.implementation());
    let key = key.map_err(|_| "a key cannot be made")?;
    Ok(LessSafeKey::new(UnboundKey::from(key)))
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; aead::NONCE_LEN];
    nonce[..8].copy_from_slice(&number.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod tests {
    use super::super::{Position, RecordKind, block};
    use super::*;

    fn cipher(algorithm: Algorithm, key: &str, previous: Option<&str>) -> Cipher {
        let previous = previous.map(Into::into);
        Cipher::new(Some(&Encryption { algorithm, key: key.into(), previous })).unwrap()
    }

    /// An encrypted block with one record, and its header.
    fn sealed(cipher: &Cipher, number: u64) -> (Pages, BlockHeader) {
        let mut bytes = vec![0; HEADER];
        block::append(&mut bytes, RecordKind(1), 1, |out| out.extend_from_slice(b"secret"));
        let mut pages = Pages::from(&bytes[..]);
        cipher.seal(number, &mut pages).unwrap();
        let length = u32::try_from(pages.len()).unwrap();
        let (journal, first, cipher) = (1, Position(0), cipher.number());
        let (durable, before, records, epoch) = (0, 0, 1, 1);
        let header =
            BlockHeader { journal, number, first, durable, length, before, records, epoch, cipher };
        block::seal(&mut pages, &header);
        (pages, header)
    }

    #[test]
    fn decryption_requires_the_right_key() {
        for algorithm in [Algorithm::ChaCha20Poly1305, Algorithm::Aes256Gcm] {
            let mut one = cipher(algorithm, "one", None);
            let (block, header) = sealed(&one, 7);
            assert!(memchr::memmem::find(&block, b"secret").is_none());
            for _ in 0..2 {
                let opened = one.open(&header, &block).unwrap();
                assert!(memchr::memmem::find(&opened.bytes, b"secret").is_some());
                assert_eq!((opened.bytes.len(), opened.is_outdated), (block.len() - 32, false));
            }
            let mut later = cipher(algorithm, "two", Some("one"));
            assert!(later.open(&header, &block).unwrap().is_outdated);
            let refused = |mut it: Cipher| it.open(&header, &block).err();
            assert!(refused(cipher(algorithm, "two", None)).unwrap().contains("another key"));
            assert!(refused(Cipher::default()).unwrap().contains("give its `key`"));
        }
    }

    #[test]
    fn each_epoch_produces_different_ciphertext() {
        let runs = [0, 1].map(|_| cipher(Algorithm::Aes256Gcm, "one", None));
        assert_ne!(sealed(&runs[0], 7).0[HEADER..], sealed(&runs[1], 7).0[HEADER..]);
        assert_ne!(sealed(&runs[0], 7).0[HEADER..], sealed(&runs[0], 8).0[HEADER..]);
    }

    #[test]
    fn plaintext_blocks_are_readable_and_marked_outdated() {
        let (block, header) = sealed(&Cipher::default(), 7);
        assert!(!Cipher::default().open(&header, &block).unwrap().is_outdated);
        assert!(
            cipher(Algorithm::Aes256Gcm, "one", None).open(&header, &block).unwrap().is_outdated
        );
    }
}
