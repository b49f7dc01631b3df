//! Names and keys that a peer must not be able to guess.
//!
//! The server makes its ordinary random choices, such as the member of a queue group, with
//! `fastrand`. A tenant can observe those choices, compute the generator's state, and predict its
//! next output. Nonces, private subjects and hash keys therefore come from [`Secrets`], a
//! cryptographic generator whose outputs reveal nothing about each other.

use std::{fmt, io};

use rand_chacha::ChaCha20Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng as _};

const BASE62: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// A cryptographic random generator: ChaCha20 with a 256-bit key. Only its creation makes a system
/// call. It is not `Clone`, since a copy would repeat the secrets.
pub struct Secrets(ChaCha20Rng);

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
    #[cfg(any(test, feature = "sim"))]
    #[must_use]
    pub fn simulated(seed: u64) -> Self {
        Self(ChaCha20Rng::seed_from_u64(seed))
    }

    fn with_key(key: [u8; 32]) -> Self {
        Self(ChaCha20Rng::from_seed(key))
    }

    /// An independent generator, for another owner.
    #[must_use]
    pub fn fork(&mut self) -> Self {
        Self::with_key(self.bytes())
    }

    /// Uniformly distributed bytes.
    pub fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.0.fill_bytes(&mut bytes);
        bytes
    }

    /// A uniformly distributed number. It is safe as the seed of a weaker generator: a peer that
    /// recovers the seed learns nothing about other secrets.
    pub fn number(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// An ASCII letter or digit.
    pub fn alphanumeric(&mut self) -> u8 {
        loop {
            if let Some(digit) = BASE62.get(self.0.next_u32() as usize % 64) {
                return *digit;
            }
        }
    }

    /// A subject token of `len` letters and digits, each worth almost six bits.
    pub fn name(&mut self, len: usize) -> String {
        (0..len).map(|_| char::from(self.alphanumeric())).collect()
    }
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
