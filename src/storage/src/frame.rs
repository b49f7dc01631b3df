//! Frames, the unit of checksums and encryption in every file, and file headers.
//!
//! ```text
//! frame  = length u32 | kind u8 | cipher u8 | 0 u16 | crc32c u32 | payload [| tag | salt | nonce]
//! header = "RINGMESH" | file kind u16 | version u16 | required features u64 | file id u64 | crc32c
//! ```
//!
//! Integers are little-endian. The checksum and the AEAD tag also cover the frame's header and its
//! [`Place`], so a misdirected or stale frame is invalid. The checksum is of the ciphertext, which
//! distinguishes corruption from a wrong key.
//!
//! A [`Codec`] with a key accepts only encrypted frames, since anyone could forge an unencrypted
//! frame. A file from before the key was set is read with a codec without a key, but only if the
//! manifest says that the file is unencrypted.
//!
//! To *seal* a frame is to encrypt it and add its checksum, and to *open* it is the reverse. Each
//! [`Sealer`] derives a key of its own from the configured key and a random salt. It can therefore
//! count its nonces from 0 without ever reusing a nonce under the same key.

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use aws_lc_rs::aead::{self, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hkdf;
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use ringmesh_base::encryption::{Algorithm, Encryption};

use crate::Gather;
use crate::crc;
use crate::error::{Error, Result};

/// The size of a frame's header.
pub(crate) const FRAME_HEADER: usize = 12;
/// The size of a file's header.
pub(crate) const FILE_HEADER: usize = 32;

/// The file id and offset of a frame. The checksum covers both, so a misdirected write is detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) file: u64,
    pub(crate) offset: u64,
}

/// Opens frames and makes sealers. Clones share a cache of derived keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct Codec(Option<Arc<Keys>>);

/// Writes frames. Create a new sealer whenever a file is opened for writing. Clones share the nonce
/// counter.
#[derive(Clone, Debug)]
pub(crate) struct Sealer(Option<Arc<SealingKey>>);

/// A frame that was verified and decrypted in place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) kind: u8,
    /// The plaintext within the bytes that were opened.
    pub(crate) payload: Range<usize>,
    /// The length of the whole frame.
    pub(crate) len: usize,
    /// The frame should be rewritten with the current key and algorithm.
    pub(crate) is_outdated: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameError {
    /// Truncated, torn, corrupt, out of place, or unencrypted although there is a key.
    Invalid,
    /// The frame is intact, but no configured key decrypts it. `has_key` says whether any key is
    /// configured.
    WrongKey { has_key: bool },
}

/// What a file contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub(crate) enum FileKind {
    Layout = 1,
    Wal = 2,
    Manifest = 3,
    Segment = 4,
    Subjects = 6,
}

#[derive(Debug)]
struct Keys {
    encryption: Encryption,
    fingerprint: u64,
    /// Recently used keys, the latest first.
    cached: Mutex<Vec<Arc<OpeningKey>>>,
}

#[derive(Debug)]
struct OpeningKey {
    salt: Salt,
    key: LessSafeKey,
    is_outdated: bool,
}

#[derive(Debug)]
struct SealingKey {
    algorithm: Algorithm,
    salt: Salt,
    key: LessSafeKey,
    nonce: AtomicU64,
}

impl Codec {
    pub(crate) fn new(encryption: Option<&Encryption>) -> Self {
        Self(encryption.map(|encryption| {
            // AWS-LC seeds its generator at the first use, which can take tens of milliseconds.
            // That must not be a sealer of a shard that already serves clients.
            SystemRandom::new().fill(&mut [0]).expect("the system has random numbers");
            // The fingerprint comes from the tag of an empty message under a fixed salt and nonce.
            // So it depends only on the key and the algorithm, and does not reveal the key.
            let key = derive(&encryption.key, Salt::default(), encryption.algorithm);
            let tag = key.seal_in_place_separate_tag(nonce(0), Aad::empty(), &mut []);
            // The lowest bit is set because 0 means that there is no key.
            let fingerprint = u64_at(tag.expect("an empty message").as_ref(), 0) | 1;
            Arc::new(Keys { encryption: encryption.clone(), fingerprint, cached: Mutex::default() })
        }))
    }

    /// Identifies the current key and algorithm; 0 without encryption. Stored with a file's
    /// metadata, it shows which files must be rewritten after a key rotation, without reading them.
    pub(crate) fn fingerprint(&self) -> u64 {
        self.0.as_ref().map_or(0, |keys| keys.fingerprint)
    }

    /// The codec for a file that was written under `fingerprint`.
    pub(crate) fn for_file(&self, fingerprint: u64) -> &Self {
        if fingerprint == 0 { &Self(None) } else { self }
    }

    pub(crate) fn sealer(&self) -> Sealer {
        Sealer(self.0.as_ref().map(|keys| {
            let mut salt = Salt::default();
            let algorithm = keys.encryption.algorithm;
            SystemRandom::new().fill(&mut salt).expect("the system has random numbers");
            let key = derive(&keys.encryption.key, salt, algorithm);
            Arc::new(SealingKey { algorithm, salt, key, nonce: AtomicU64::new(0) })
        }))
    }

    /// Verifies the frame at the start of `bytes`, and decrypts it in place.
    pub(crate) fn open(&self, place: Place, bytes: &mut [u8]) -> Result<Frame, FrameError> {
        let len = frame_len(bytes).ok_or(FrameError::Invalid)?;
        let frame = bytes.get_mut(..len).ok_or(FrameError::Invalid)?;
        if checksum(place, frame) != u32_at(frame, CHECKSUM) {
            return Err(FrameError::Invalid);
        }
        let kind = frame[4];
        if is_unencrypted(frame) && self.0.is_none() {
            return Ok(Frame { kind, payload: FRAME_HEADER..len, len, is_outdated: false });
        }
        if len < FRAME_HEADER + TRAILER {
            return Err(FrameError::Invalid);
        }
        // An unencrypted frame gets here only if the codec has a key. Its cipher byte of 0 names no
        // algorithm, so it is rejected.
        let algorithm = algorithm_of(frame[5]).ok_or(FrameError::Invalid)?;
        let keys = self.0.as_ref().ok_or(FrameError::WrongKey { has_key: false })?;
        let is_outdated = keys.decrypt(algorithm, place, frame);
        let is_outdated = is_outdated.ok_or(FrameError::WrongKey { has_key: true })?;
        Ok(Frame { kind, payload: FRAME_HEADER..len - TRAILER, len, is_outdated })
    }
}

impl Keys {
    /// Decrypts a frame in place, with the current key or else the previous key. Returns whether
    /// the frame's key or algorithm is outdated, or `None` if no key fits.
    fn decrypt(&self, algorithm: Algorithm, place: Place, frame: &mut [u8]) -> Option<bool> {
        let salt: Salt = array_at(frame, frame.len() - TRAILER + TAG);
        let cached = || self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        let known = cached().iter().find(|key| key.salt == salt).cloned();
        if let Some(known) = known {
            return decrypt(&known.key, place, frame).then_some(known.is_outdated);
        }
        let Encryption { key, previous, algorithm: current } = &self.encryption;
        // A failed attempt destroys the ciphertext, so keep a copy for the previous key.
        let ciphertext = previous.is_some().then(|| frame.to_vec());
        let mut opening = OpeningKey {
            salt,
            key: derive(key, salt, algorithm),
            is_outdated: algorithm != *current,
        };
        if !decrypt(&opening.key, place, frame) {
            frame.copy_from_slice(&ciphertext?);
            opening.key = derive(previous.as_ref()?, salt, algorithm);
            opening.is_outdated = true;
            decrypt(&opening.key, place, frame).then_some(())?;
        }
        let mut cached = cached();
        let is_outdated = opening.is_outdated;
        cached.truncate(CACHED_KEYS_MAX - 1);
        cached.insert(0, Arc::new(opening));
        Some(is_outdated)
    }
}

impl Sealer {
    /// The sealer that appends to a file that was written under `fingerprint`.
    pub(crate) fn for_file(&self, fingerprint: u64) -> &Self {
        if fingerprint == 0 { &Self(None) } else { self }
    }

    /// The bytes that a frame adds to its payload.
    pub(crate) const fn overhead(&self) -> usize {
        FRAME_HEADER + if self.encrypts() { TRAILER } else { 0 }
    }

    pub(crate) fn append(&self, out: &mut Vec<u8>, kind: u8, place: Place, payload: &[u8]) {
        let start = out.len();
        out.reserve(payload.len() + self.overhead());
        out.extend_from_slice(&[0; FRAME_HEADER]);
        out.extend_from_slice(payload);
        out.resize(start + payload.len() + self.overhead(), 0);
        self.seal(&mut out[start..], kind, place);
    }

    /// Turns a payload that lies in several slices into its frame, and returns the checksum. The
    /// payload is copied only if it must be encrypted.
    pub(crate) fn seal_gathered(&self, payload: &mut Gather, kind: u8, place: Place) -> u32 {
        let len = payload.len() + self.overhead();
        if self.encrypts() {
            let mut frame = Vec::with_capacity(len);
            frame.resize(FRAME_HEADER, 0);
            payload.copy_to(&mut frame);
            frame.resize(len, 0);
            let checksum = self.seal(&mut frame, kind, place);
            *payload = frame.into();
            return checksum;
        }
        let header = self.header_for(payload.slices(), payload.len(), kind, place);
        payload.prepend(&header);
        frame_checksum(&header)
    }

    /// The header that makes a frame of a payload of `len` bytes, which stays where it is. The
    /// sealer must not [encrypt](Self::encrypts).
    pub(crate) fn header_for<'a>(
        &self,
        payload: impl IntoIterator<Item = &'a [u8]>,
        len: usize,
        kind: u8,
        place: Place,
    ) -> [u8; FRAME_HEADER] {
        assert!(!self.encrypts(), "the payload would be stored in clear");
        let mut header = [0; FRAME_HEADER];
        self.begin_header(&mut header, FRAME_HEADER + len, kind);
        let checksum = payload.into_iter().fold(checksum(place, &header), crc::extend_crc);
        header[CHECKSUM..].copy_from_slice(&checksum.to_le_bytes());
        header
    }

    pub(crate) const fn encrypts(&self) -> bool {
        self.0.is_some()
    }

    /// Writes the fields before the checksum, for a frame of `len` bytes.
    fn begin_header(&self, frame: &mut [u8], len: usize, kind: u8) {
        let len = u32::try_from(len).expect("a frame is shorter than 4 GiB");
        frame[..4].copy_from_slice(&len.to_le_bytes());
        let cipher = self.0.as_ref().map_or(0, |sealing| sealing.algorithm as u8);
        frame[4..CHECKSUM].copy_from_slice(&[kind, cipher, 0, 0]);
    }

    /// Completes a frame in place. Its payload starts at [`FRAME_HEADER`], and `frame` is longer
    /// than the payload by [`overhead`](Self::overhead). Returns the checksum.
    pub(crate) fn seal(&self, frame: &mut [u8], kind: u8, place: Place) -> u32 {
        let len = frame.len();
        self.begin_header(frame, len, kind);
        if let Some(sealing) = &self.0 {
            let aad = Aad::from(associated_data(place, frame));
            let number = sealing.nonce.fetch_add(1, Ordering::Relaxed);
            let (head, trailer) = frame.split_at_mut(len - TRAILER);
            let tag = sealing.key.seal_in_place_separate_tag(
                nonce(number),
                aad,
                &mut head[FRAME_HEADER..],
            );
            trailer[..TAG].copy_from_slice(tag.expect("a frame is shorter than 4 GiB").as_ref());
            trailer[TAG..TAG + SALT].copy_from_slice(&sealing.salt);
            trailer[TAG + SALT..].copy_from_slice(&number.to_le_bytes());
        }
        let checksum = checksum(place, frame);
        frame[CHECKSUM..FRAME_HEADER].copy_from_slice(&checksum.to_le_bytes());
        checksum
    }
}

impl FrameError {
    /// The error for a frame that had to be valid.
    pub(crate) fn at(self, path: &Path, offset: u64) -> Error {
        match self {
            Self::Invalid => Error::corruption(path, offset, "checksum mismatch"),
            Self::WrongKey { has_key } => Error::WrongKey { path: path.to_owned(), has_key },
        }
    }
}

impl FileKind {
    /// The header of a new file. Use `id` in the [`Place`] of the file's frames, so that they are
    /// valid only under a header with that id.
    pub(crate) fn header(self, id: u64) -> [u8; FILE_HEADER] {
        let mut header = [0; FILE_HEADER];
        header[..8].copy_from_slice(MAGIC);
        header[8..10].copy_from_slice(&(self as u16).to_le_bytes());
        header[10..12].copy_from_slice(&VERSION.to_le_bytes());
        header[20..28].copy_from_slice(&id.to_le_bytes());
        let checksum = crc::of(&header[..28]);
        header[28..].copy_from_slice(&checksum.to_le_bytes());
        header
    }

    /// Checks the header at the start of `bytes`, and returns the file's id.
    pub(crate) fn parse_header(self, path: &Path, bytes: &[u8]) -> Result<u64> {
        if bytes.len() < FILE_HEADER
            || !bytes.starts_with(MAGIC)
            || crc::of(&bytes[..28]) != u32_at(bytes, 28)
            || bytes[8..10] != (self as u16).to_le_bytes()
        {
            return Err(Error::corruption(path, 0, "invalid file header"));
        }
        // This release knows no required features.
        if bytes[10..12] != VERSION.to_le_bytes() || u64_at(bytes, 12) != 0 {
            return Err(Error::UnsupportedVersion { path: path.to_owned() });
        }
        Ok(u64_at(bytes, 20))
    }
}

/// The algorithm with this number in a frame's header.
fn algorithm_of(number: u8) -> Option<Algorithm> {
    [Algorithm::ChaCha20Poly1305, Algorithm::Aes256Gcm]
        .into_iter()
        .find(|algorithm| *algorithm as u8 == number)
}

fn implementation(algorithm: Algorithm) -> &'static aead::Algorithm {
    match algorithm {
        Algorithm::ChaCha20Poly1305 => &aead::CHACHA20_POLY1305,
        Algorithm::Aes256Gcm => &aead::AES_256_GCM,
    }
}

/// The unverified length of the frame that starts `bytes`, if they hold a plausible header.
pub(crate) fn frame_len(bytes: &[u8]) -> Option<usize> {
    let header = bytes.get(..FRAME_HEADER).filter(|header| header[6..CHECKSUM] == [0, 0])?;
    Some(u32_at(header, 0) as usize).filter(|len| *len >= FRAME_HEADER)
}

/// The unverified kind of the frame that starts `bytes`.
pub(crate) const fn frame_kind(bytes: &[u8]) -> u8 {
    bytes[4]
}

/// Whether the frame that starts `bytes` claims to be unencrypted.
pub(crate) fn is_unencrypted(bytes: &[u8]) -> bool {
    bytes.get(5) == Some(&0)
}

/// The unverified checksum of the frame that starts `bytes`.
pub(crate) fn frame_checksum(bytes: &[u8]) -> u32 {
    u32_at(bytes, CHECKSUM)
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array_at(bytes, at))
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array_at(bytes, at))
}

fn array_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut array = [0; N];
    array.copy_from_slice(&bytes[at..at + N]);
    array
}

fn associated_data(place: Place, frame: &[u8]) -> [u8; 24] {
    let mut data = [0; 24];
    data[..8].copy_from_slice(&frame[..CHECKSUM]);
    data[8..16].copy_from_slice(&place.file.to_le_bytes());
    data[16..].copy_from_slice(&place.offset.to_le_bytes());
    data
}

fn checksum(place: Place, frame: &[u8]) -> u32 {
    crc::extend_crc(crc::of(&associated_data(place, frame)), &frame[FRAME_HEADER..])
}

fn decrypt(key: &LessSafeKey, place: Place, frame: &mut [u8]) -> bool {
    let aad = Aad::from(associated_data(place, frame));
    let (head, trailer) = frame.split_at_mut(frame.len() - TRAILER);
    let number = u64_at(trailer, TAG + SALT);
    key.open_in_place_separate_tag(nonce(number), aad, &trailer[..TAG], &mut head[FRAME_HEADER..])
        .is_ok()
}

/// Derives a key with HKDF-SHA256.
fn derive(secret: &str, salt: Salt, algorithm: Algorithm) -> LessSafeKey {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, &salt).extract(secret.as_bytes());
    let key = secret.expand(&[b"ringmesh storage"], implementation(algorithm));
    LessSafeKey::new(UnboundKey::from(key.expect("a key is within HKDF's output limit")))
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; aead::NONCE_LEN];
    nonce[..8].copy_from_slice(&number.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

type Salt = [u8; SALT];
const SALT: usize = 16;
const TAG: usize = 16;
const TRAILER: usize = TAG + SALT + 8;
/// The offset of the checksum in a frame.
const CHECKSUM: usize = 8;
const CACHED_KEYS_MAX: usize = 64;
const MAGIC: &[u8; 8] = b"RINGMESH";
const VERSION: u16 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    const PLACE: Place = Place { file: 1, offset: 2 };

    fn codec(algorithm: Algorithm, key: &str, previous: Option<&str>) -> Codec {
        Codec::new(Some(&Encryption {
            algorithm,
            key: key.into(),
            previous: previous.map(Into::into),
        }))
    }

    fn sealed(codec: &Codec) -> Vec<u8> {
        let mut frame = Vec::new();
        codec.sealer().append(&mut frame, 7, PLACE, b"secret");
        frame
    }

    #[test]
    fn corrupt_truncated_and_misplaced_frames_are_invalid() {
        for codec in [Codec::default(), codec(Algorithm::default(), "key", None)] {
            let frame = sealed(&codec);
            for at in 0..frame.len() {
                let mut damaged = frame.clone();
                assert_eq!(codec.open(PLACE, &mut damaged[..at]), Err(FrameError::Invalid));
                damaged[at] ^= 1;
                assert_eq!(codec.open(PLACE, &mut damaged), Err(FrameError::Invalid));
            }
            assert_eq!(
                codec.open(Place { offset: 3, ..PLACE }, &mut frame.clone()),
                Err(FrameError::Invalid)
            );
        }
    }

    #[test]
    fn a_forged_header_fails_authentication() {
        let codec = codec(Algorithm::default(), "key", None);
        let mut frame = sealed(&codec);
        frame[4] += 1;
        let forged = checksum(PLACE, &frame);
        frame[CHECKSUM..FRAME_HEADER].copy_from_slice(&forged.to_le_bytes());
        assert_eq!(codec.open(PLACE, &mut frame), Err(FrameError::WrongKey { has_key: true }));
    }

    #[test]
    fn an_unencrypted_frame_is_invalid_under_a_key() {
        let codec = codec(Algorithm::default(), "key", None);
        let mut frame = sealed(&Codec::default());
        assert_eq!(codec.open(PLACE, &mut frame), Err(FrameError::Invalid));
        assert!(codec.for_file(0).open(PLACE, &mut frame).is_ok());
    }

    #[test]
    fn older_keys_and_algorithms_are_readable_and_outdated() {
        let aes = Algorithm::Aes256Gcm;
        let chacha = Algorithm::ChaCha20Poly1305;
        let reader = codec(aes, "two", Some("one"));
        let writers = [reader.clone(), codec(aes, "one", None), codec(chacha, "two", None)];
        for (index, writer) in writers.iter().enumerate() {
            let mut bytes = sealed(writer);
            let frame = reader.open(PLACE, &mut bytes).unwrap();
            assert_eq!((&bytes[frame.payload], frame.is_outdated), (&b"secret"[..], index > 0));
            assert_eq!(writer.fingerprint() != reader.fingerprint(), index > 0);
        }
        assert_ne!(sealed(&reader), sealed(&reader), "each sealer has its own salt");
    }

    #[test]
    fn unknown_versions_and_features_are_not_corruption() {
        for at in [10, 12] {
            let mut header = FileKind::Wal.header(5);
            assert_eq!(FileKind::Wal.parse_header(Path::new(""), &header), Ok(5));
            header[at] ^= 2;
            let checksum = crc32c::crc32c(&header[..28]);
            header[28..].copy_from_slice(&checksum.to_le_bytes());
            let error = FileKind::Wal.parse_header(Path::new(""), &header);
            assert!(matches!(error, Err(Error::UnsupportedVersion { .. })));
        }
    }

    /// The sealer of a WAL lasts as long as the process.
    #[test]
    fn no_nonce_repeats_after_four_billion_frames() {
        for algorithm in [Algorithm::ChaCha20Poly1305, Algorithm::Aes256Gcm] {
            let codec = codec(algorithm, "key", None);
            let sealer = codec.sealer();
            let mut ciphertexts = std::collections::BTreeSet::new();
            for first in [0, u64::from(u32::MAX) - 1] {
                sealer.0.as_ref().unwrap().nonce.store(first, Ordering::Relaxed);
                for _ in 0..4 {
                    let mut frame = Vec::new();
                    sealer.append(&mut frame, 7, PLACE, b"secret");
                    assert!(ciphertexts.insert(frame[FRAME_HEADER..][..6].to_vec()));
                    let payload = codec.open(PLACE, &mut frame).unwrap().payload;
                    assert_eq!(&frame[payload], b"secret");
                }
            }
        }
    }
}
