//! Hashes of names. All servers of a cluster, including nats-server, must compute the same values,
//! or they would disagree on which route carries an account, or on the subjects that address a
//! server.

use sha2::{Digest, Sha256};

/// The accounts that a route carries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteLane {
    /// The accounts that hash to this pool index.
    Pool(u16),
    /// One pinned account, which control lines omit.
    Account(String),
    /// All accounts, because the peer does not support pooling.
    Unpooled,
}

impl RouteLane {
    /// Whether the lane can carry an account whose [`pool_index`] is `index`. A pooled route does
    /// so only while the account is not pinned.
    #[must_use]
    pub fn includes(&self, account: &str, index: u16) -> bool {
        match self {
            Self::Pool(own) => *own == index,
            Self::Account(name) => name == account,
            Self::Unpooled => true,
        }
    }
}

/// Which connection of a pool carries an account: FNV-1a of its name, modulo the size of the pool.
///
/// The index is 0 for a pool size of 0 or 1.
#[inline]
pub fn pool_index(account: &[u8], pool_size: u16) -> u16 {
    const OFFSET_BASIS: u32 = 0x811c_9dc5;
    const PRIME: u32 = 0x0100_0193;
    let hash = account
        .iter()
        .fold(OFFSET_BASIS, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(PRIME));
    let index = hash.checked_rem(u32::from(pool_size)).unwrap_or(0);
    // The remainder fits 16 bits.
    u16::try_from(index).unwrap_or(0)
}

/// The short name of a server in the subjects of the system account and of JetStream.
/// Mirrors and sources shorten other names in the same way.
///
/// Each of the first eight bytes of the SHA-256 of its name chooses one of 62 letters and digits.
pub fn node_hash(server_name: &str) -> String {
    const LETTERS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    const LEN: usize = 8;
    let digest = Sha256::digest(server_name.as_bytes());
    let letter = |byte: &u8| char::from(LETTERS[usize::from(*byte) % LETTERS.len()]);
    digest.iter().take(LEN).map(letter).collect()
}

/// The two tokens that the second format of acknowledgement subjects has before the stream's name:
/// the JetStream domain, or `_` for none, and the hash of the account's name.
#[must_use]
pub fn ack_scope(domain: &str, account: &str) -> String {
    let domain = if domain.is_empty() { "_" } else { domain };
    format!("{domain}.{}", node_hash(account))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_pool(account: &str, expected: [u16; 5]) {
        let found = [2, 3, 4, 5, 8].map(|size| pool_index(account.as_bytes(), size));
        assert_eq!(found, expected, "account {account:?}");
    }

    #[test]
    fn pool_index_matches_nats_server() {
        check_pool("$G", [0, 2, 0, 3, 4]);
        check_pool("$SYS", [0, 0, 0, 0, 0]);
        check_pool("A", [0, 0, 0, 2, 4]);
        check_pool("B", [1, 0, 1, 4, 5]);
        check_pool("C", [0, 1, 2, 0, 2]);
        check_pool("D", [1, 0, 3, 0, 3]);
        check_pool("ACC1", [1, 2, 1, 2, 1]);
        check_pool("FOO", [1, 0, 3, 2, 7]);
        check_pool("JS", [0, 0, 2, 2, 2]);
        check_pool("SYS", [0, 0, 2, 3, 6]);
        check_pool("APP", [0, 1, 0, 4, 4]);
        check_pool("tenant-a", [1, 0, 3, 1, 3]);
        check_pool("orders", [0, 2, 0, 0, 4]);
        check_pool("\u{fc}n\u{ef}", [0, 2, 2, 1, 6]);
        check_pool("ABDVGYVHCUR25KC4PTJVYKW6ZNTWAE22CWTHD4SIC6D6FFODWJHJ4YBM", [0, 1, 0, 1, 0]);
    }

    #[test]
    fn trivial_pool_has_index_zero() {
        for size in [0, 1] {
            assert_eq!(pool_index(b"$G", size), 0, "pool of {size}");
        }
        assert_eq!(pool_index(b"$G", u16::MAX), 56_408, "0x7abc619c modulo 65,535");
    }

    #[test]
    fn node_hash_matches_nats_server() {
        for (name, hash) in [
            ("A", "NUmM6cRx"),
            ("B", "b2oh2L6w"),
            ("C", "jZ6RvVRH"),
            ("X", "Dglu96W1"),
            ("n1", "fjFyEjc1"),
        ] {
            assert_eq!(node_hash(name), hash, "server {name:?}");
        }
    }
}
