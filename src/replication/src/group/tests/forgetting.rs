//! Decides when a group may lose commits: only after a majority of its voters has lost power with
//! entries that they had acknowledged and not synced.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster::{Cluster, server_of};
use crate::group::Status;

#[derive(Default)]
pub(super) struct Forgetting {
    /// The servers that are down, and have acknowledged entries only in their page cache. Each
    /// has its last status.
    unsynced: BTreeMap<usize, Status>,
    /// The servers that have lost such entries, and have not caught up since.
    forgetful: BTreeSet<usize>,
    /// For each of these terms, the first leader of a later term may lack the last commits.
    excused_terms: Vec<u64>,
}

impl Forgetting {
    /// A recovery syncs the WAL.
    pub(super) fn on_boot(&mut self, server: usize) {
        self.unsynced.remove(&server);
    }

    pub(super) const fn has_excuse(&self) -> bool {
        !self.excused_terms.is_empty()
    }

    pub(super) fn take_excuse(&mut self, term: u64) -> bool {
        self.excused_terms.extract_if(.., |excused| *excused < term).count() > 0
    }
}

impl Cluster {
    /// Must be called while the process still exists.
    pub(super) fn note_crash(&mut self, server: usize, loses_pages: bool) {
        for group in 0..self.groups.len() {
            if !self.groups[group].is_durable {
                continue;
            }
            let statuses: Vec<_> =
                (0..self.servers.len()).map(|other| self.status(other, group)).collect();
            let unsynced = statuses[server].as_ref().filter(|_| {
                let partition = self.partition(server, group);
                partition.durable_mark() < partition.persisted_mark()
            });
            let forgetting = &mut self.groups[group].forgetting;
            forgetting.unsynced.extend(unsynced.map(|status| (server, status.clone())));
            let has_caught_up =
                |server: &usize| statuses[*server].as_ref().is_some_and(|status| status.current);
            forgetting.forgetful.retain(|server| !has_caught_up(server));
            if loses_pages && let Some(status) = forgetting.unsynced.remove(&server) {
                forgetting.forgetful.insert(server);
                let voters = status.members.iter().filter(|member| member.voter);
                let voters: BTreeSet<_> = voters.map(|voter| server_of(&voter.member)).collect();
                if 2 * voters.intersection(&forgetting.forgetful).count() > voters.len() {
                    forgetting.excused_terms.push(status.term);
                }
            }
        }
    }
}
