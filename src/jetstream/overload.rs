//! JetStream's side of back-pressure: which accounts must wait for the disk, and the responses to
//! messages that the engine's inbox had to reject.

use super::bus::{
    API_ID, CONSUMER_ID, DIRECT_ID, DOMAIN_ID, Destination, GROUP_ID, MIRROR_GETS, MessageBus,
    RESTORES, SNAPSHOTS, STREAMS, UPSTREAMS,
};
use super::core::Core;
use super::error::TOO_MANY_REQUESTS;
use super::quotas::Resource;
use super::{JetStream, json};
use crate::base::ids::AccountId;
use crate::routing::router::Delivered;

impl Core {
    /// Charges an account for the state records appended since `state_bytes` was `before`. An empty
    /// request can rewrite a megabyte of consumer state.
    pub(crate) fn charge_state(&mut self, account: AccountId, before: u64) {
        if let Some(journal) = self.journal.as_ref().filter(|_| self.state_bytes > before) {
            let bytes = self.state_bytes - before;
            self.unsynced.add(&mut self.quotas, account, journal.appended(), bytes);
        }
    }

    /// See [`JetStream::is_blocked`].
    pub(crate) fn is_blocked(&self, account: AccountId) -> bool {
        self.is_write_blocked(account) || !self.quotas.allows(account, Resource::BacklogBytes, 1)
    }

    /// Whether an account must wait for its writes to be synced or committed.
    pub(crate) fn is_write_blocked(&self, account: AccountId) -> bool {
        let is_exhausted = |resource| !self.quotas.allows(account, resource, 1);
        // A full or failed disk may never sync: clients need the error, and may delete streams.
        is_exhausted(Resource::HeldReplyBytes)
            || (is_exhausted(Resource::UnsyncedBytes) && self.will_sync())
    }
}

impl JetStream {
    /// Whether an account's messages should stay queued until earlier ones are synced or committed,
    /// or until its busy streams have caught up.
    #[must_use]
    pub fn is_blocked(&self, account: AccountId) -> bool {
        self.core.is_blocked(account) || self.backlogs.has_orphans(account)
    }

    /// Whether a message belongs to the replication protocol, which must not queue behind tenants.
    #[must_use]
    pub const fn is_replication(message: &Delivered) -> bool {
        message.subscription == GROUP_ID
    }

    /// Responds with error 429 to a message that was not queued. Its body is not read.
    pub fn reject(&mut self, message: &Delivered, bus: &mut dyn MessageBus) {
        if let Some(traced) = message.traced {
            bus.record_trace_event(traced.number, None);
        }
        self.core.begin_message();
        if (RESTORES..MIRROR_GETS).contains(&message.subscription) {
            return self.on_chunk_rejected(message.subscription - RESTORES, message, bus);
        }
        let Some(reply) = &message.reply else { return };
        match message.subscription {
            API_ID | DOMAIN_ID => {
                let mut body = b"{\"error\":".to_vec();
                json::write(&mut body, &TOO_MANY_REQUESTS);
                body.extend_from_slice(b"}\r\n");
                self.core.send(bus, message.account, reply, &body);
            }
            CONSUMER_ID | DIRECT_ID | MIRROR_GETS..UPSTREAMS => {
                self.core.send_status(
                    bus,
                    Destination::response(message.account, reply),
                    "429 Too Many Requests",
                    "",
                );
            }
            id @ STREAMS..SNAPSHOTS => {
                let stream = self.streams.get((id - STREAMS) as usize);
                if let Some(stream) = stream.filter(|it| it.account == message.account) {
                    stream.send_pub_ack(&mut self.core, bus, reply, Err(TOO_MANY_REQUESTS));
                }
            }
            // Any response would confirm an acknowledgement or a delivery. Redelivery and gap
            // detection recover these.
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use ring::sim::{SimOptions, SimWorld};
    use serde_json::json;

    use super::*;
    use crate::jetstream::store::crash_tests::Process;

    fn start(sim: &SimWorld, consumer: &serde_json::Value) -> Process {
        let mut process = Process::start(sim);
        process.send("$JS.API.STREAM.CREATE.S", r#"{"name":"S","allow_direct":true}"#, 0);
        let request = json!({"stream_name": "S", "config": consumer});
        process.send("$JS.API.CONSUMER.CREATE.S.C", &request.to_string(), 0);
        process
    }

    #[test]
    fn state_that_a_small_request_rewrites_is_charged_to_its_account() {
        let sim = SimWorld::with(SimOptions::default());
        let mut process = start(&sim, &json!({"metadata": {"k": "x".repeat(120_000)}}));
        for _ in 0..140 {
            process.jetstream.take_visits();
            process.send("$JS.API.CONSUMER.PAUSE.S.C", "", 0);
            assert!(process.jetstream.take_visits() > crate::base::work::bytes(120_000));
        }
        assert!(process.jetstream.is_blocked(AccountId::GLOBAL));
    }

    #[test]
    fn reads_that_waited_for_the_disk_resume_over_several_turns() {
        let sim = SimWorld::with(SimOptions::default());
        let mut process = start(&sim, &json!({}));
        process.send("S", &"x".repeat(30_000), 0);
        (0..1000).for_each(|_| process.send("$JS.API.DIRECT.GET.S.S", "", 0));
        process.write_all(&sim);
        process.end_turn();
        assert!(process.jetstream.core.readers.has_ready() && !process.jetstream.is_idle());
        (0..10).for_each(|_| _ = process.end_turn());
        assert!(!process.jetstream.core.readers.has_ready());
    }

    #[test]
    fn consumer_state_is_written_in_proportion_to_deliveries() {
        const MESSAGES: u64 = 10_000;
        let sim = SimWorld::with(SimOptions::default());
        let config = json!({"ack_policy": "explicit", "max_ack_pending": -1});
        let mut process = start(&sim, &config);
        for _ in 0..MESSAGES / 200 {
            (0..200).for_each(|_| process.send("S", "", 0));
            process.write_all(&sim);
            process.send("$JS.API.CONSUMER.MSG.NEXT.S.C", "200", 0);
        }
        let per_delivery = process.jetstream.core.state_bytes / MESSAGES;
        assert!((5..80).contains(&per_delivery), "{per_delivery} bytes");
    }

    #[test]
    fn start_lists_are_charged_until_they_are_delivered() {
        let sim = SimWorld::with(SimOptions::default());
        let mut process = start(&sim, &json!({}));
        process.send("S", "", 0);
        process.write_all(&sim);
        let (quotas, resource) = (&mut process.jetstream.core.quotas, Resource::StartListBytes);
        let _others = quotas.charge(AccountId::GLOBAL, resource, resource.limit() - 8);
        let create = |process: &mut Process, name: &str| {
            let config = json!({"deliver_policy": "last_per_subject", "filter_subject": "S"});
            let request = json!({"stream_name": "S", "config": config}).to_string();
            process.send(&format!("$JS.API.CONSUMER.CREATE.S.{name}"), &request, 0);
            process.jetstream.streams[0].consumer_count()
        };
        assert_eq!([create(&mut process, "D"), create(&mut process, "E")], [2, 2]);
        process.send("$JS.API.CONSUMER.MSG.NEXT.S.D", "1", 0);
        process.write_all(&sim);
        process.end_turn();
        assert_eq!(create(&mut process, "E"), 3);
    }
}
