//! Names and keys that a peer must not be able to guess.
//!
//! Tenants see output of the seeded generators (`fastrand`), such as the choice of a queue member,
//! and can compute their state from it. Nonces, private subjects and hash keys therefore come from
//! [`Secrets`], whose outputs reveal nothing about each other.

use std::{fmt, io};

use sha2::{Digest as _, Sha256};

const BASE62: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
/// The length of the key, and of a SHA-256 digest.
const BLOCK_LEN: usize = 32;

/// A cryptographic random generator: SHA-256 of a 256-bit key and a counter. Only its creation
/// makes a system call. It is not `Clone`, since a copy would repeat the secrets.
pub struct Secrets {
    key: [u8; BLOCK_LEN],
    counter: u64,
    /// The rest of the latest digest.
    unused: std::array::IntoIter<u8, BLOCK_LEN>,
}

impl Secrets {
    /// A generator with a key from the operating system.
    ///
    /// # Errors
    /// If the system provides no random numbers.
    pub fn from_os() -> io::Result<Self> {
        let explain = |error: io::Error| {
            io::Error::new(error.kind(), format!("No random numbers: allow getrandom(2): {error}"))
        };
        ringmesh_ring::random_bytes().map(Self::with_key).map_err(explain)
    }

    /// A reproducible generator, for simulations and tests only.
    #[must_use]
    pub fn simulated(seed: u64) -> Self {
        Self::with_key(Sha256::digest(seed.to_le_bytes()).into())
    }

    fn with_key(key: [u8; BLOCK_LEN]) -> Self {
        Self { key, counter: 0, unused: block(&key, 0) }
    }

    /// An independent generator, for another owner.
    #[must_use]
    pub fn fork(&mut self) -> Self {
        Self::with_key(self.bytes())
    }

    /// Uniformly distributed bytes.
    pub fn bytes<const N: usize>(&mut self) -> [u8; N] {
        std::array::from_fn(|_| self.byte())
    }

    /// A uniformly distributed number. It may seed a weaker generator, which then reveals only it.
    pub fn number(&mut self) -> u64 {
        u64::from_le_bytes(self.bytes())
    }

    /// An ASCII letter or digit.
    pub fn alphanumeric(&mut self) -> u8 {
        loop {
            if let Some(digit) = BASE62.get(usize::from(self.byte() % 64)) {
                return *digit;
            }
        }
    }

    /// A subject token of `len` letters and digits, each worth almost six bits.
    pub fn name(&mut self, len: usize) -> String {
        (0..len).map(|_| char::from(self.alphanumeric())).collect()
    }

    fn byte(&mut self) -> u8 {
        loop {
            if let Some(byte) = self.unused.next() {
                return byte;
            }
            self.counter += 1;
            self.unused = block(&self.key, self.counter);
        }
    }
}

fn block(key: &[u8; BLOCK_LEN], counter: u64) -> std::array::IntoIter<u8, BLOCK_LEN> {
    let digest = Sha256::new().chain_update(key).chain_update(counter.to_le_bytes()).finalize();
    <[u8; BLOCK_LEN]>::from(digest).into_iter()
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secrets").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn only_simulated_secrets_repeat() {
        assert_eq!(Secrets::simulated(1).name(100), Secrets::simulated(1).name(100));
        let mut first = Secrets::from_os().unwrap();
        let mut sources =
            [first.fork(), first.fork(), first, Secrets::from_os().unwrap(), Secrets::simulated(1)];
        let numbers: BTreeSet<_> = (0..1000).map(|at| sources[at % 5].number()).collect();
        assert_eq!(numbers.len(), 1000);
        let digits: BTreeSet<_> = sources[4].name(2000).bytes().collect();
        assert!(digits.iter().eq(BASE62));
    }
}
