//! Disconnects: wills, redelivery of unacknowledged messages, and removal of clean sessions.

use base::ids::{AccountId, ConnId};
use proto::mqtt::{Publish, Qos, topic};
use routing::outbound::MqttLink;

use crate::request::consumers_of;
use crate::{Registry, Request, Session};

/// A will message.
#[derive(Debug, PartialEq, Eq)]
pub struct Will {
    /// The configured user whose permission the will depends on; set when it is authorized.
    pub user: Option<Box<str>>,
    /// The translated topic.
    pub subject: Box<str>,
    /// The QoS.
    pub qos: Qos,
    /// The RETAIN flag.
    pub is_retained: bool,
    /// The payload.
    pub payload: Box<[u8]>,
}

impl Will {
    pub(crate) fn of(will: &Publish<'_>) -> Option<Self> {
        Some(Self {
            user: None,
            subject: topic::subject(will.topic).ok()?.into(),
            qos: will.qos,
            is_retained: will.is_retained,
            payload: will.payload.into(),
        })
    }
}

/// What remains to be done for a client that has disconnected.
#[derive(Debug)]
pub struct Disconnected {
    /// The account of the session.
    pub account: AccountId,
    /// The will, to be authorized and then published before the requests are sent.
    pub will: Option<Will>,
    /// Requests that return unacknowledged deliveries and delete a clean session.
    pub requests: Vec<Request<'static>>,
}

impl Session {
    /// Handles DISCONNECT, which discards the will.
    pub fn on_disconnect_packet(&mut self) {
        self.will = None;
    }

    /// Ends the session of a closing connection. `link` has its packet ids. A connection without
    /// them was never accepted and needs no cleanup.
    ///
    /// The registry stays locked throughout, so that a successor on another shard finds either this
    /// holder or its packet ids.
    pub fn close(
        self,
        registry: &mut Registry,
        account: AccountId,
        conn: ConnId,
        link: Option<Box<MqttLink>>,
    ) -> Option<Disconnected> {
        let key = self.key(account);
        let held_session = registry.release(&key, conn);
        let link = link?;
        let mut requests: Vec<_> =
            link.acks().filter_map(|ack| Request::nak(account, ack.into())).collect();
        if !self.record.is_clean {
            registry.keep_ids(&key, link);
        } else if held_session {
            // After a takeover, the successor discards the record and its consumers instead.
            for (stream, consumer) in consumers_of(&self.record) {
                requests.push(Request::delete_consumer(stream, consumer));
            }
            let body = format!("{{\"seq\":{},\"no_erase\":true}}", self.record_seq);
            requests.push(Request::api("STREAM.MSG.DELETE.$MQTT_sess", body));
        }
        Some(Disconnected { account, will: self.will, requests })
    }
}
