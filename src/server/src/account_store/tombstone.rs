//! Decides which JWTs may bring a deleted account back.

use std::sync::Arc;

use ringmesh_auth::jwt::{Account, Jwt};

use super::{Origin, Outcome, Recency, recency};
use crate::delete_requests::DeleteRequest;

/// What the store remembers of a deleted account.
#[derive(Clone, Debug)]
pub(super) enum Tombstone {
    /// The request of a soft delete, which other servers accept as proof.
    Signed(Arc<DeleteRequest>),
    /// The recency of the last JWT, and its signature if the deletion was since startup. A hard
    /// delete leaves this, and so does the file of a nats-server before 2.15.4.
    Local(Recency, Option<Box<[u8]>>),
}

impl Tombstone {
    /// Decides whether a JWT brings the account back.
    pub(super) fn judge(&self, jwt: &Jwt<Account>, origin: Origin) -> Outcome {
        match self {
            Self::Signed(request) if jwt.issued_at > request.issued_at => Outcome::Stored,
            Self::Signed(request) => Outcome::Deleted(request.issued_at),
            // A script that pushes all accounts must not undo a deletion.
            Self::Local(_, Some(signature)) if *signature == jwt.signature => Outcome::Unchanged,
            Self::Local(known, _) => {
                let (known_at, ..) = *known;
                let replaces = match origin {
                    Origin::Push => recency(jwt) >= *known,
                    Origin::Copy | Origin::Sync => jwt.issued_at > known_at,
                };
                if replaces { Outcome::Stored } else { Outcome::Outdated(known_at) }
            }
        }
    }

    /// Whether this tombstone stays in place of the tombstone that `request` would leave.
    pub(super) fn supersedes(&self, request: &DeleteRequest) -> bool {
        match self {
            Self::Signed(known) => known.issued_at >= request.issued_at,
            Self::Local((known_at, ..), _) => *known_at > request.issued_at,
        }
    }
}
