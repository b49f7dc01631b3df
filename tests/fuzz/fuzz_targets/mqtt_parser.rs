//! The stream that clients of MQTT send: cut anywhere, the packets are the same.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ringmesh_fuzz::{Next, check_cuts};
use ringmesh_proto::mqtt::{Packet, PacketError, Step, missing, next, topic};

/// So short that inputs come across it.
const MAX_PACKET: usize = 200;

fuzz_target!(|stream: &[u8]| check_cuts(stream, packet));

fn packet(bytes: &[u8]) -> Next<PacketError> {
    match next(bytes, MAX_PACKET) {
        Step::Incomplete => {
            assert!(missing(bytes, MAX_PACKET) > 0);
            Next::More
        }
        Step::Failed(refusal) => Next::Failed(refusal),
        Step::Packet(packet, len) => {
            if let Packet::Publish(publish) = &packet
                && let Ok(subject) = topic::subject(publish.topic)
            {
                let mut back = Vec::new();
                assert!(topic::write(subject.as_bytes(), &mut back));
                assert_eq!(back, publish.topic.as_bytes());
            }
            Next::Op(len, format!("{packet:?}"))
        }
    }
}
