//! Decides when the deletion of a stream may be reported as a success.
//!
//! The metadata leader deletes a stream, but the stream's replicas need no metadata leader to keep
//! running. If a majority of them has not learned of the deletion, they go on acknowledging
//! publishes. A client that was told of a success might create the stream again, and believe that
//! those PubAcks come from the new stream. As in nats-server, the client therefore gets no success
//! while such a majority may still be running.
//!
//! For example, a stream has replicas on A, B and C. If A and B confirm the deletion, C alone is no
//! majority, and the response is a success. If only A confirms while B and C are connected but
//! silent, they are asked again, and after 10 seconds the log names them. The client then gets no
//! response, because an error would claim that the stream still exists.

use std::time::Duration;

use ringmesh_replication::{Address, Assignment, GroupId, Node, NodeId, Stage};
use ringmesh_ring::Time;

use super::listing::Listed;

/// How long a deletion waits for its replicas. The server that has forwarded the client's request
/// to the metadata leader waits longer.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How long after its last heartbeat a server without a route may merely be reconnecting.
const RECONNECT_GRACE: Duration = Duration::from_secs(3);

/// A deletion whose replicas have not all confirmed it.
pub(super) struct Deletion {
    pub(super) group: GroupId,
    /// The shards to query in the next round.
    pub(super) queried: Vec<Address>,
    /// The unconfirmed shards that are not queried: shards of stopped servers, and in the first
    /// round the shards of all offline servers, so that a silent minority does not delay the
    /// response.
    skipped: Vec<Address>,
    /// The servers that are certainly voters. During a reconfiguration, any others may be too.
    voters: Vec<NodeId>,
    deadline: Time,
}

/// What follows a round of queries.
pub(super) enum Next {
    Succeed,
    Repeat(Deletion),
    /// The servers with these names have not confirmed the deletion in time.
    GiveUp(String),
}

impl Deletion {
    /// Must be called while the catalog still has the stream's entry `assignment`. Only the catalog
    /// says which shard of each server has the replica.
    pub(super) fn new(assignment: &Assignment, node: &Node, now: Time) -> Self {
        let group = assignment.group;
        let address = |server| Some(Address { node: server, shard: node.shard_of(group, server)? });
        let shards = assignment.replicas.iter().filter_map(|replica| address(replica.member.node));
        let online: Vec<_> =
            node.servers().iter().filter(|peer| peer.online).map(|peer| peer.server.id).collect();
        let (queried, skipped) = shards.partition(|shard| online.contains(&shard.node));
        let voters = assignment.replicas.iter().filter(|replica| replica.stage == Stage::Member);
        let voters = voters.map(|replica| replica.member.node).collect();
        Self { group, queried, skipped, voters, deadline: now + TIMEOUT }
    }

    /// `replies` has one element for each of the [`queried`](Self::queried) shards.
    pub(super) fn on_replies(self, replies: &[Listed], node: &Node, now: Time) -> Next {
        let silent = self.queried.into_iter().zip(replies);
        let silent = silent.filter(|(_, reply)| matches!(reply, Listed::Missing));
        let (queried, skipped): (Vec<_>, _) = (silent.map(|(shard, _)| shard).chain(self.skipped))
            .partition(|shard| may_be_running(shard.node, node));
        let servers: Vec<_> = queried.iter().map(|shard| shard.node).collect();
        if !may_be_quorum(&servers, &self.voters) {
            return Next::Succeed;
        }
        if now < self.deadline {
            return Next::Repeat(Self { queried, skipped, ..self });
        }
        let names: Vec<_> = servers.iter().filter_map(|server| node.server_name(*server)).collect();
        Next::GiveUp(names.join(", "))
    }
}

/// Whether `servers` could be a majority of the stream's voters.
///
/// During a reconfiguration, only `voters` are certain to vote. So assume the worst: all of
/// `servers` vote, and of the other replicas only those in `voters` do.
fn may_be_quorum(servers: &[NodeId], voters: &[NodeId]) -> bool {
    servers.len() > voters.iter().filter(|voter| !servers.contains(voter)).count()
}

/// Whether a server may still be serving its streams. A server that is paused or cut off falls
/// silent like a stopped server, but it keeps its route.
fn may_be_running(server: NodeId, node: &Node) -> bool {
    node.servers().iter().filter(|peer| peer.server.id == server).any(|peer| {
        peer.online
            || peer.connected
            || peer.silence.is_some_and(|silence| silence < RECONNECT_GRACE)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_that_outnumber_the_other_voters_may_be_a_quorum() {
        let [a, b, c] = [1, 2, 3].map(NodeId);
        assert!(!may_be_quorum(&[], &[]));
        assert!(may_be_quorum(&[a], &[a]));
        assert!(!may_be_quorum(&[a], &[a, b]));
        assert!(!may_be_quorum(&[a], &[a, b, c]));
        assert!(may_be_quorum(&[a, b], &[a, b, c]));
        // `b` and `c` are joining.
        assert!(!may_be_quorum(&[c], &[a]));
        assert!(may_be_quorum(&[b, c], &[a]));
    }
}
