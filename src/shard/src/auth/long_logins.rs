//! Bounds the memory of long logins: those that exceed the default `max_control_line`.
//!
//! The server holds a CONNECT while it arrives, and then while an auth service or a resolver is
//! asked. Anybody can send 64 KiB, so 60,000 connections would take 4 GB without any credentials.
//!
//! At the limit, the oldest long login times out early. Refusing the newest instead would let a few
//! hundred idle connections lock out every user with a large JWT. To displace an honest client, a
//! stranger has to send the whole limit within that client's login.
//!
//! Input that arrives together with a CONNECT counts as part of the login. Routes are not counted.

use std::collections::BTreeMap;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::limits::MAX_CONTROL_LINE_DEFAULT;
use ringmesh_base::memory::Bound;
use ringmesh_conn::Session;

use crate::drivers::Reader;

/// The connections of a shard that have sent a long login, and are not logged in yet.
#[derive(Default)]
pub(crate) struct LongLogins {
    /// The slot and the bytes of each login. Connection ids grow, so the oldest is first.
    by_cid: BTreeMap<u64, (ConnSlot, usize)>,
    bytes: usize,
}

impl LongLogins {
    /// Forgets a connection that has logged in or closed.
    pub(crate) fn remove(&mut self, cid: u64) {
        self.bytes -= self.by_cid.remove(&cid).map_or(0, |(_, bytes)| bytes);
    }

    /// Records that a login has at least `bytes`.
    fn grow(&mut self, cid: u64, slot: ConnSlot, bytes: usize) {
        let (_, held) = self.by_cid.entry(cid).or_insert((slot, 0));
        let more = bytes.saturating_sub(*held);
        *held += more;
        self.bytes += more;
    }

    /// Takes the oldest login other than `spared`, if all together exceed `bytes_max`.
    fn take_excess(&mut self, bytes_max: usize, spared: u64) -> Option<ConnSlot> {
        if self.bytes <= bytes_max {
            return None;
        }
        let (&cid, &(slot, _)) = self.by_cid.iter().find(|(cid, _)| **cid != spared)?;
        self.remove(cid);
        Some(slot)
    }
}

impl Reader<'_> {
    /// Counts the unparsed `bytes` of a connection that has not logged in, and closes other such
    /// connections if they hold too much.
    #[cold]
    pub(crate) fn make_room_for_login(&mut self, slot: ConnSlot, bytes: usize) {
        if bytes <= MAX_CONTROL_LINE_DEFAULT {
            return;
        }
        let Some(cid) = self.conns.sessions.known(slot).map(|client| client.cid) else { return };
        self.logins.long.grow(cid, slot, bytes);
        let bytes_max = self.cx.options.memory.limit(Bound::LongLogins) / self.cx.mail.shards();
        while let Some(oldest) = self.logins.long.take_excess(bytes_max, cid) {
            // A gateway that we have dialled opens without a login, which leaves its entry behind.
            if self.conns.sessions.known(oldest).is_some_and(Session::is_open) {
                continue;
            }
            self.telemetry.note_overflow(self.cx, Bound::LongLogins, AccountId::GLOBAL);
            self.closer().close(oldest, CloseReason::AuthenticationTimeout.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_ring::Token;

    use super::*;

    #[test]
    fn the_oldest_other_login_makes_room() {
        let slot = |index| ConnSlot::of(Token { index, generation: 0 });
        let mut logins = LongLogins::default();
        for (index, bytes) in [(1, 10), (2, 40), (2, 5), (3, 50)] {
            logins.grow(u64::from(index), slot(index), bytes);
        }
        assert_eq!(logins.take_excess(100, 3), None);
        logins.grow(1, slot(1), 11);
        assert_eq!(logins.take_excess(100, 1), Some(slot(2)));
        assert_eq!(logins.take_excess(100, 1), None);
        logins.remove(3);
        assert_eq!((logins.take_excess(1, 1), logins.bytes), (None, 11));
    }
}
