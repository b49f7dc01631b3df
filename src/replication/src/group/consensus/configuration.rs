//! Translates a [`Membership`] into the terms of the `raft` library.
//!
//! Our log entries hold the whole new membership, whereas the library wants a list of changes, so
//! this module derives the changes.

use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
};

use crate::group::membership::Membership;

/// The library's form of a membership. An outgoing voter that will stay as a learner is listed in
/// `learners_next`, because the library allows no replica to be both voter and learner.
pub(super) fn state(membership: &Membership) -> ConfState {
    let halves = membership.halves();
    let [voters, voters_outgoing] = [halves.incoming, halves.outgoing]
        .map(|half| half.into_iter().map(|id| id.0).collect::<Vec<_>>());
    let ids = membership.members().map(|member| member.replica.0);
    let (learners_next, learners) =
        ids.filter(|id| membership.remains_learner(*id)).partition(|id| membership.is_voter(*id));
    ConfState { voters, voters_outgoing, learners, learners_next, ..ConfState::default() }
}

/// The changes that lead from `current` to `next`. `None` if that is not a legal step.
pub(super) fn changes(current: &Membership, next: &Membership) -> Option<Vec<ConfChangeV2>> {
    if !current.may_precede(next) {
        return None;
    }
    if current.is_joint() {
        // An empty change leaves the joint configuration.
        return Some(vec![ConfChangeV2::default()]);
    }
    let removed = current.members().filter(|member| next.member(member.replica.0).is_none());
    let singles = next.members().chain(removed).map(|member| {
        let node_id = member.replica.0;
        let change_type = if next.remains_voter(node_id) {
            ConfChangeType::AddNode
        } else if next.remains_learner(node_id) {
            ConfChangeType::AddLearnerNode
        } else {
            ConfChangeType::RemoveNode
        };
        ConfChangeSingle { change_type, node_id, ..Default::default() }
    });
    if next.is_joint() {
        let transition = ConfChangeTransition::Explicit;
        let changes = singles.collect();
        return Some(vec![ConfChangeV2 { transition, changes, ..Default::default() }]);
    }
    // Only learners change here. The library would treat one change of several members as joint, so
    // each member gets a change of its own.
    let alone = |single| ConfChangeV2 { changes: vec![single].into(), ..Default::default() };
    Some(singles.map(alone).collect())
}
