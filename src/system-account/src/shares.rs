//! Divides a limit in bytes among accounts.
//!
//! An account may take more only while it holds less than is free. Of 8 MiB, one account that
//! floods the server gets 4 MiB and a second gets 2 MiB, so a quiet account still finds room. A
//! thousand accounts with one request each can use nearly all of it.

use std::collections::BTreeMap;

/// The bytes that each account holds. `K` identifies an account.
#[derive(Debug)]
pub(super) struct Shares<K> {
    bytes_max: usize,
    bytes: usize,
    held: BTreeMap<K, usize>,
}

impl<K: Ord + Clone> Shares<K> {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self { bytes_max, bytes: 0, held: BTreeMap::new() }
    }

    /// Charges `bytes` to an account if it has room for them. Returns whether it did.
    pub(super) fn charge(&mut self, account: &K, bytes: usize) -> bool {
        let held = self.held.get(account).copied().unwrap_or(0) + bytes;
        let has_room = self.bytes + bytes + held <= self.bytes_max;
        if has_room {
            self.held.insert(account.clone(), held);
            self.bytes += bytes;
        }
        has_room
    }

    /// Takes back an earlier charge.
    pub(super) fn release(&mut self, account: &K, bytes: usize) {
        let held = self.held.get_mut(account).expect("the account was charged");
        *held -= bytes;
        self.bytes -= bytes;
        if *held == 0 {
            self.held.remove(account);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_account_leaves_as_much_as_it_takes() {
        let mut shares = Shares::new(80);
        let mut fill = |account| (0..100).filter(|_| shares.charge(&account, 1)).count();
        assert_eq!([fill('a'), fill('b'), fill('c')], [40, 20, 10]);
        shares.release(&'a', 40);
        assert!(!shares.charge(&'a', 26) && shares.charge(&'a', 25));
    }
}
