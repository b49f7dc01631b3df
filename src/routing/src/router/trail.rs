//! The places through which a [redirected](super::redirect) message has passed.
//!
//! Servers do not know the deny lists of each other's members, nor which links have failed. Say A
//! and B have only members that are denied a job, and C has one that may have it. A and B must not
//! pass the job back and forth, and must stop if C's member leaves. So each server that sends a
//! redirected message adds itself to the message's *trail*.
//!
//! A shard knows the leaf nodes of other shards only by their cluster. So the trail also lists the
//! cluster at the other end of each leaf node connection that the message has come over.
//!
//! A job may so return to where it was published, and must then still avoid two kinds of member.
//! For these, and for hubs, the first copy already has a trail:
//!
//! - A publisher that has disabled echo, and is a member itself, lists its connection.
//! - A job from a leaf node lists the cluster's leaf nodes when it crosses a gateway, so that the
//!   isolated ones do not get it.
//! - A job from a hub lists the cluster's hubs and the one connection that it came over, so that no
//!   other hub, gateway or isolated leaf node gets it.
//!
//! The trail is the last word in the message's list of queue groups: [`PREFIX`], one letter for the
//! [`Redirect`], and a [`Tag`] for each place. A release that does not know it takes it for a group
//! without members.

use super::{Redirect, words};

const PREFIX: &[u8] = b"_ringmesh_trail_";
/// The longest trail. This ends every circle.
pub(super) const TAGS_MAX: usize = 256;
/// The longest trail of a first copy, which gains at most three tags in each cluster. A client of a
/// nats-server can name its group like a trail, and must not fill that of other groups' messages.
const FIRST_TAGS_MAX: usize = 32;

/// The name of a server, a cluster or a connection in a trail.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Tag([u8; 8]);

impl Tag {
    /// The end of a server's id, which is random.
    pub(super) fn of_server(server_id: &str) -> Self {
        Self(server_id.as_bytes().last_chunk().copied().unwrap_or([b'_'; 8]))
    }

    /// The CRC-32C of a name, as letters that no server id has.
    pub(super) fn of_name(name: &[u8]) -> Self {
        let crc = crc_fast::crc32_iscsi(name);
        Self(std::array::from_fn(|at| b'a' + (crc >> (4 * at)).to_le_bytes()[0] % 16))
    }

    /// A numbered part of this place, such as a shard of a server.
    pub(super) fn part(self, number: u64) -> Self {
        Self::of_name([self.0, number.to_le_bytes()].as_flattened())
    }

    /// The peers of this server's or cluster's leaf node connections, taken together.
    pub(super) fn peers(self) -> Self {
        Self::of_name(&self.0)
    }
}

/// A trail as it is sent, or an empty one.
#[derive(Clone, Copy, Default)]
pub(crate) struct Trail<'a>(&'a [u8]);

impl<'a> Trail<'a> {
    /// The trail in a list of queue groups. A group's name may look like one, but precedes it.
    pub(super) fn among(groups: &'a [u8]) -> Option<Self> {
        words(groups).filter(|word| is_trail(word)).last().map(Self)
    }

    /// Appends a trail to `word`.
    pub(super) fn encode(word: &mut Vec<u8>, redirect: Redirect, tags: impl Iterator<Item = Tag>) {
        word.extend_from_slice(PREFIX);
        word.push(match redirect {
            Redirect::No => b'N',
            Redirect::Open => b'O',
            Redirect::Stranded => b'S',
            Redirect::Refused => b'R',
            Redirect::Closed => b'C',
        });
        word.extend(tags.flat_map(|tag| tag.0));
    }

    pub(crate) const fn as_bytes(self) -> &'a [u8] {
        self.0
    }

    /// How far the sender lets a redirected message go.
    pub(super) fn redirect(self) -> Redirect {
        match self.0.get(PREFIX.len()) {
            Some(b'O') => Redirect::Open,
            Some(b'S') => Redirect::Stranded,
            Some(b'R') => Redirect::Refused,
            _ => Redirect::Closed,
        }
    }

    /// Whether another server has redirected the message.
    pub(super) fn is_redirected(self) -> bool {
        self.0.get(PREFIX.len()).is_some_and(|letter| *letter != b'N')
    }

    /// The tags, oldest first, without an incomplete one, which would shift all that follow.
    pub(super) fn tags(self) -> impl Iterator<Item = Tag> + Clone {
        let tags = self.0.get(PREFIX.len() + 1..).unwrap_or_default();
        tags.as_chunks().0.iter().take(self.capacity()).copied().map(Tag)
    }

    /// The number of tags that are read.
    pub(super) fn capacity(self) -> usize {
        if self.is_redirected() { TAGS_MAX } else { FIRST_TAGS_MAX }
    }
}

/// Whether a word in a list of queue groups is a trail.
#[must_use]
pub fn is_trail(word: &[u8]) -> bool {
    word.starts_with(PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_stable() {
        let tags = [Tag::of_name(b"123456789"), Tag::of_server("NAAAAAAAAA")];
        let mut word = Vec::new();
        Trail::encode(&mut word, Redirect::Stranded, tags.into_iter());
        // The check value of CRC-32C is e3069283.
        assert_eq!(word, b"_ringmesh_trail_SdicjgadoAAAAAAAA");
        let groups = [b"_ringmesh_trail_group ", &word[..], b"xyz"].concat();
        let trail = Trail::among(&groups).unwrap();
        assert_eq!(trail.redirect(), Redirect::Stranded);
        assert!(trail.tags().eq(tags));
        assert_eq!(Trail::default().redirect(), Redirect::Closed);
    }

    #[test]
    fn a_group_name_cannot_fill_a_trail() {
        let group = [PREFIX, b"N", &[b'x'; 8 * TAGS_MAX]].concat();
        assert_eq!(Trail::among(&group).unwrap().tags().count(), FIRST_TAGS_MAX);
    }
}
