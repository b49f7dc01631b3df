//! Messages whose way is told to a subscriber, as their publishers ask (`Nats-Trace-Dest`).
//!
//! The router notes the recipients of such a message, and why some do not get it. A *probe* is offered to all,
//! and given to none.

use crate::base::ids::{ConnSlot, SubscriptionId};
use crate::proto::headers;
use crate::routing::outbound::Link;

use super::Message;
use super::publish::FanOut;

/// The mark of a message whose way is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Traced {
    /// The number of its trace on this shard; 0 for one that is not kept.
    pub number: u32,
    /// No subscriber may get it.
    pub is_probe: bool,
}

/// A subscription that a message was for.
#[derive(Debug)]
pub struct Offer {
    /// The subscription.
    pub subscription: SubscriptionId,
    /// Why its client did not get the message.
    pub refusal: Option<Refusal>,
    /// The name of the message in the account that imports it as part of a stream.
    pub imported_as: Option<Box<[u8]>>,
}

/// Why a client did not get a message that it subscribed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It is the publisher, and does not want its own messages.
    NoEcho,
    /// The subscription has had its last message.
    Exceeded,
    /// Its connection ends.
    Closed,
    /// Its permissions rule the subject out.
    Denied,
    /// Too much waits for it.
    Slow,
}

impl Refusal {
    /// The reason in nats-server's words.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NoEcho => "Not delivered because of no echo",
            Self::Exceeded => "Not delivered because auto-unsubscribe exceeded",
            Self::Closed => "Not delivered because client is closed",
            Self::Denied => "Not delivered because subscription denies this subject",
            Self::Slow => "Not delivered because fast producer not stalled and consumer is slow",
        }
    }
}

/// The way on from this server, where a message whose way is told went to others.
#[derive(Debug, Default)]
pub struct Hops {
    /// The name of the hop that brought the message here; empty for that of a client.
    pub from: String,
    /// The number of the last one.
    pub count: u32,
    /// The servers that it went to.
    pub sent: Vec<Hop>,
}

/// A server that a message was sent on to.
#[derive(Debug)]
pub struct Hop {
    /// Its link's slot.
    pub slot: ConnSlot,
    /// The name of the hop.
    pub name: String,
    /// It would deliver a probe, so it did not get this one.
    pub is_kept_back: bool,
}

impl Hops {
    /// Begins to count the hops of a message that came by the hop with this name.
    pub fn begin(&mut self, from: String) {
        (self.from, self.count) = (from, 0);
    }

    /// The message with the name of the hop by which the server behind a link gets it, and how many bytes of it are
    /// headers. Nothing for a probe that this server would deliver.
    pub(super) fn lead(
        &mut self,
        slot: ConnSlot,
        link: Option<&Link>,
        message: &Message<'_>,
    ) -> Option<(u32, Vec<u8>)> {
        self.count += 1;
        let dot = if self.from.is_empty() { "" } else { "." };
        let name = format!("{}{dot}{}", self.from, self.count);
        let is_probe = message.traced.is_some_and(|it| it.is_probe);
        let is_kept_back = is_probe && link.is_none_or(|link| !link.supports_trace_only);
        let header_len = message.header_len.unwrap_or(0);
        let led = headers::with(message.body, header_len, headers::TRACE_HOP, name.as_bytes());
        self.sent.push(Hop { slot, name, is_kept_back });
        (!is_kept_back).then_some(led)
    }
}

impl FanOut<'_> {
    /// Notes that a client gets the message.
    pub(super) fn note_offer(&mut self, subscription: SubscriptionId) -> bool {
        if let Some(offers) = &mut self.offers {
            offers.push(Offer { subscription, refusal: None, imported_as: None });
        }
        true
    }

    /// Notes that a client does not get the message.
    pub(super) fn refuse(&mut self, subscription: SubscriptionId, refusal: Refusal) -> bool {
        if let Some(offers) = &mut self.offers {
            offers.push(Offer { subscription, refusal: Some(refusal), imported_as: None });
        }
        false
    }
}
