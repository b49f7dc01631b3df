//! The router's part of message tracing (`Nats-Trace-Dest`).
//!
//! For a traced message, the router records each attempt to deliver to a client (an `Offer`), and
//! each server to which it forwards the message (a `Hop`). Hops are numbered like sections: the
//! second server that hop `1` forwards to is hop `1.2`. A trace-only message is matched but not
//! delivered.

use ringmesh_base::ids::{ConnSlot, SubscriptionId};
use ringmesh_proto::headers;

use super::Message;
use super::publish::Publication;
use crate::outbound::Link;

/// The trace context of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Traced {
    /// The trace id on this shard; 0 if the trace is not reported.
    pub number: u32,
    /// Whether `Nats-Trace-Only` is set.
    pub is_trace_only: bool,
}

/// A delivery attempt.
#[derive(Debug)]
pub struct Offer {
    /// The subscription.
    pub subscription: SubscriptionId,
    /// Why the subscription's client did not get the message.
    pub refusal: Option<Refusal>,
    /// The subject in the importing account, for a stream import.
    pub imported_as: Option<Box<[u8]>>,
}

/// A message as it was queued for another server. It is for the protocol trace in the server's log
/// (the `trace` option), which is unrelated to `Nats-Trace-Dest`.
#[derive(Debug)]
pub struct Forwarded {
    /// The route, gateway or leaf node connection.
    pub slot: ConnSlot,
    /// The subject.
    pub subject: Box<[u8]>,
    /// The control line with its line end.
    pub line: Vec<u8>,
    /// The headers, the payload and the trailing CRLF.
    pub body: Box<[u8]>,
    /// How many bytes of `body` are headers.
    pub header_len: u32,
}

/// Why a client did not get a message that it subscribed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The client is the publisher and has disabled echo.
    NoEcho,
    /// The subscription has reached its auto-unsubscribe limit.
    Exceeded,
    /// The client's connection is closing.
    Closed,
    /// The client's permissions deny the subject.
    Denied,
    /// The client is a slow consumer.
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

/// The numbering of the servers to which a traced message is forwarded.
#[derive(Debug, Default)]
pub struct Hops {
    /// The id of the incoming hop; empty on the first server.
    from: String,
    /// The number of outgoing hops so far.
    count: u32,
}

/// One outgoing hop.
#[derive(Debug)]
pub struct Hop {
    /// The slot of the link to the next server.
    pub slot: ConnSlot,
    /// The hop id.
    pub name: String,
    /// The message is trace-only and was not sent, because the peer does not support
    /// `Nats-Trace-Only` and would deliver it.
    pub is_withheld: bool,
}

impl Hops {
    /// Starts numbering outgoing hops under the incoming hop id.
    pub fn begin(&mut self, from: String) {
        self.from = from;
        self.count = 0;
    }

    /// Records a hop in `sent`. Returns the header length and body with `Nats-Trace-Hop` set, or
    /// `None` if the message is withheld.
    pub(super) fn add_hop(
        &mut self,
        slot: ConnSlot,
        link: Option<&Link>,
        message: &Message<'_>,
        sent: &mut Vec<Hop>,
    ) -> Option<(u32, Vec<u8>)> {
        self.count += 1;
        let dot = if self.from.is_empty() { "" } else { "." };
        let name = format!("{}{dot}{}", self.from, self.count);
        let is_withheld =
            message.is_trace_only() && link.is_none_or(|link| !link.kind.supports_trace_only());
        let header_len = message.header_len.unwrap_or(0);
        let hop_body = headers::with(message.body, header_len, headers::TRACE_HOP, name.as_bytes());
        sent.push(Hop { slot, name, is_withheld });
        (!is_withheld).then_some(hop_body)
    }
}

impl Publication<'_> {
    /// Counts a delivery of `size` bytes to a client, and returns true.
    #[inline]
    pub(super) fn accept(&mut self, id: SubscriptionId, size: u64, message: &Message<'_>) -> bool {
        self.outcome.delivery.local += 1;
        self.outcome.delivery.local_bytes += size;
        self.note_offer(id, None, message);
        true
    }

    /// Records a failed delivery, and returns false.
    pub(super) fn refuse(
        &mut self,
        id: SubscriptionId,
        why: Refusal,
        message: &Message<'_>,
    ) -> bool {
        self.note_offer(id, Some(why), message);
        false
    }

    /// Records a delivery attempt, if the message or the protocol is traced.
    #[inline]
    pub(super) fn note_offer(
        &mut self,
        subscription: SubscriptionId,
        refusal: Option<Refusal>,
        message: &Message<'_>,
    ) {
        if self.router.trace || message.traced.is_some() {
            self.outcome.offers.push(Offer { subscription, refusal, imported_as: None });
        }
    }
}
