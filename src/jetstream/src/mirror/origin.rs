//! Where a mirror or source sends its requests: to its own account, or across an import.
//!
//! If the origin is in another account, the request is published directly in that account. A
//! `Crossing` is such a request after it has been checked against the service import, with its
//! subject as the exporter sees it.

use ringmesh_auth::account::Accounts;
use ringmesh_auth::account::crossing::{self, Crossing, Refusal};
use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::AccountId;

use crate::bus::{Destination, MessageBus, PublishOutcome, publish};
use crate::error::ApiError;

/// The recipient of one API request to the origin stream.
pub(crate) enum OriginApi {
    /// The account of the mirror or source, and the request's subject in that account. The subject
    /// may lead to another domain.
    Own(AccountId, String),
    /// The account of the mirror or source, and its request as the exporting account gets it.
    Imported(AccountId, Crossing),
}

impl OriginApi {
    /// Finds the account from which the account `own` imports both the API `subject`, as a service,
    /// and the deliver subject, as a stream. If there is no such account, the request stays in
    /// `own`.
    ///
    /// # Errors
    /// If `subject` creates a consumer whose filter is wider than the import allows, such as
    /// `orders.>` where only the API subject for `orders.eu` is imported.
    pub(crate) fn external(
        accounts: &Accounts,
        own: AccountId,
        subject: String,
        deliver: &str,
    ) -> Result<Self, ApiError> {
        let account = accounts.get(own);
        let deliver = deliver.as_bytes();
        // The import must not rename the deliver subject: `wanted_by` translates it to the
        // exporter's subject, which must be the same.
        let imports_deliveries = |exporter: &str| {
            let mut streams = account.streams.iter().filter(|import| *import.exporter == *exporter);
            streams
                .any(|import| import.wanted_by(deliver).is_some_and(|wanted| *wanted == *deliver))
        };
        let mut is_too_wide = false;
        for service in account.services.iter().filter(|import| imports_deliveries(&import.exporter))
        {
            match crossing::to_exporter(accounts, own, service, subject.as_bytes(), b"") {
                Ok(crossing) => return Ok(Self::Imported(own, crossing)),
                Err(refusal) => is_too_wide |= refusal == Refusal::ExceedsImports,
            }
        }
        if is_too_wide {
            let text = "the filter is wider than the import of the origin's consumer API";
            return Err(ApiError::new(400, 10003, text));
        }
        Ok(Self::Own(own, subject))
    }

    /// The account in which the response and the deliveries arrive.
    pub(crate) const fn account(&self) -> AccountId {
        match self {
            Self::Own(account, _) => *account,
            Self::Imported(_, crossing) => crossing.exporter(),
        }
    }

    /// Publishes the request. `body` starts with `header_len` bytes of headers.
    pub(crate) fn request(
        &self,
        accounts: &Accounts,
        bus: &mut dyn MessageBus,
        reply: Option<&[u8]>,
        header_len: u32,
        body: &[u8],
    ) -> PublishOutcome {
        let to = |subject| Destination::new(Principal::Source, self.account(), subject);
        match self {
            Self::Own(_, subject) => publish(bus, to(subject.as_bytes()), reply, header_len, body),
            Self::Imported(own, crossing) => {
                // Add the `Nats-Request-Info` header, which tells the exporter's side which account
                // asks.
                let (header_len, body) = crossing::on_behalf_of(accounts, *own, header_len, body);
                publish(bus, to(crossing.subject().as_bytes()), reply, header_len, &body)
            }
        }
    }
}
