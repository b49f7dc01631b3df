//! The ways into a new epoch.
//!
//! A new epoch is the only step that Raft's own proof does not cover, and most defects that could
//! lose a message were found in one of these ways. Add no further way: if a group cannot continue
//! by one of them, let it wait for the operator.

/// Why a group begins a new epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// Half of a stream's voters are lost, and the other half has every commit.
    HalfIntact,
    /// Like `HalfIntact`, if the lost voters include replicas on departed servers.
    Departed,
    /// A memory stream provably loses nothing without its offline replicas.
    Takeover,
    /// A memory stream has lost its majority, and continues from its best copy.
    BestCopy,
    /// The only replica of a file stream is damaged, and continues with what is left.
    DamagedOnlyCopy,
    /// No replica of a stream has any data, and the stream restarts empty.
    Emptied,
    /// An abandoned replica is back, and the stream has nothing newer.
    Returned,
    /// An operator has accepted that a file stream loses its majority.
    AcceptedLoss,
    /// An operator has chosen an abandoned replica with `ringmesh store restore`.
    Restored,
    /// One of the catalog's two voters has lost its replica.
    CatalogPartnerLost,
    /// Too many servers of a cluster without file storage have restarted.
    CatalogWithoutFiles,
    /// The catalog of a standalone server is damaged, and continues with what is left.
    CatalogDamaged,
    /// An operator has chosen a copy of the catalog with `$JS.API.META.RESCUE`.
    CatalogRescued,
}

impl Cause {
    #[cfg(test)]
    pub(crate) const ALL: [Self; 13] = [
        Self::HalfIntact,
        Self::Departed,
        Self::Takeover,
        Self::BestCopy,
        Self::DamagedOnlyCopy,
        Self::Emptied,
        Self::Returned,
        Self::AcceptedLoss,
        Self::Restored,
        Self::CatalogPartnerLost,
        Self::CatalogWithoutFiles,
        Self::CatalogDamaged,
        Self::CatalogRescued,
    ];

    /// Whether a stream's new epoch provably has every commit of the old epoch.
    pub(crate) const fn is_lossless(self) -> bool {
        matches!(self, Self::HalfIntact | Self::Departed | Self::Takeover)
    }

    /// Notes that an epoch begins for this cause. The simulation checks that it meets each cause.
    pub(crate) fn record(self) {
        tracing::debug!("JetStream begins a new epoch: {self:?}");
        #[cfg(test)]
        recorded::add(self);
    }
}

/// The epochs that the simulations of this thread have begun.
#[cfg(test)]
pub(crate) mod recorded {
    #![expect(clippy::disallowed_types, reason = "a simulation stays on its test's thread")]

    use std::cell::RefCell;

    use super::Cause;

    thread_local! {
        static CAUSES: RefCell<Vec<Cause>> = const { RefCell::new(Vec::new()) };
    }

    pub(super) fn add(cause: Cause) {
        CAUSES.with_borrow_mut(|causes| causes.push(cause));
    }

    pub(crate) fn count(cause: Cause) -> usize {
        CAUSES.with_borrow(|causes| causes.iter().filter(|other| **other == cause).count())
    }
}
