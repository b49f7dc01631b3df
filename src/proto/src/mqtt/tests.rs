use proptest::prelude::*;

use super::*;

#[track_caller]
fn parse(hex: &str) -> Result<String, PacketError> {
    let bytes: Vec<u8> = hex.split(' ').map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect();
    for cut in 0..bytes.len() {
        if next(&bytes[..cut], 1000) == Step::Incomplete {
            assert!((1..=bytes.len() - cut).contains(&missing(&bytes[..cut], 1000)));
        }
    }
    match next(&bytes, 1000) {
        Step::Packet(packet, len) => {
            assert_eq!(len, bytes.len());
            Ok(format!("{packet:?}"))
        }
        Step::Failed(refusal) => Err(refusal),
        Step::Incomplete => panic!("{hex} is whole"),
    }
}

#[test]
fn valid_packets_are_parsed() {
    let check = |hex: &str, part: &str| {
        let packet = parse(hex).unwrap();
        assert!(packet.contains(part), "{packet}");
    };
    check(
        "10 0e 00 04 4d 51 54 54 04 02 00 3c 00 02 63 31",
        "client_id: \"c1\", is_clean: true, keep_alive: 60",
    );
    let with_will =
        "10 1c 00 04 4d 51 54 54 04 cc 00 1e 00 02 63 31 00 01 77 00 03 62 79 65 00 01 75 00 01 70";
    check(with_will, "topic: \"w\", qos: AtLeastOnce");
    check(with_will, "user: Some(\"u\"), password: Some([112])");
    check("30 07 00 03 61 2f 62 68 69", "topic: \"a/b\", qos: AtMostOnce");
    check("32 09 00 03 61 2f 62 00 07 68 69", "id: 7, payload: [104, 105]");
    check("40 02 00 07", "Ack(Acknowledged, 7)");
    check("82 08 00 01 00 03 61 2f 23 01", "Subscribe { id: 1");
    check("a2 07 00 02 00 03 61 2f 23", "Unsubscribe { id: 2");
    check("c0 00", "Ping");
    check("e0 00", "Disconnect");
}

#[test]
fn malformed_packets_are_rejected() {
    let check = |hex: &str, refusal: PacketError| assert_eq!(parse(hex), Err(refusal), "{hex}");
    check("10 0e 00 04 4d 51 54 58 04 02 00 3c 00 02 63 31", PacketError::Protocol);
    check("10 0e 00 04 4d 51 54 54 05 02 00 3c 00 02 63 31", PacketError::Version(5));
    check("10 0e 00 04 4d 51 54 54 04 03 00 3c 00 02 63 31", PacketError::Flags);
    check("10 0e 00 04 4d 51 54 54 04 42 00 3c 00 02 63 31", PacketError::Flags);
    check("10 0e 00 04 4d 51 54 54 04 1e 00 3c 00 02 63 31", PacketError::Qos);
    check("10 0c 00 04 4d 51 54 54 04 00 00 3c 00 00", PacketError::ClientId);
    check("10 0e 00 04 4d 51 54 54 04 02 00 3c 00 02 63 2e", PacketError::ClientId);
    check("10 0e 00 04 4d 51 54 54 04 82 00 3c 00 00 00 00", PacketError::EmptyUser);
    check("36 07 00 03 61 2f 62 68 69", PacketError::Qos);
    check("32 07 00 03 61 2f 62 00 00", PacketError::NoId);
    check("82 02 00 01", PacketError::NoFilter);
    check("82 05 00 01 00 00 00", PacketError::NoFilter);
    check("82 05 00 01 00 01 61", PacketError::Truncated);
    check("80 02 00 01", PacketError::Unexpected(0x80));
    check("c0 ff ff ff ff", PacketError::TooLong);
    check("30 05 00 03 61 ff 62", PacketError::InvalidUtf8);
}

#[test]
fn topics_convert_to_subjects_and_back() {
    let check = |topic: &str, subject: &str| {
        assert_eq!(topic::subject(topic).as_deref(), Ok(subject), "{topic}");
        let mut out = Vec::new();
        assert!(topic::write(subject.as_bytes(), &mut out), "{subject}");
        assert_eq!(String::from_utf8(out).unwrap(), topic);
    };
    check("a/b", "a.b");
    check("/a", "/.a");
    check("a/", "a./");
    check("/", "/./");
    check("//", "/././");
    check("a//b", "a./.b");
    check("a//", "a././");
    check("a.b", "a//b");
    check(".", "//");
    check("a/./b", "a.//.b");
    check("ä/$x/a*b", "ä.$x.a*b");
    for topic in ["", "a b", "a\tb", "a\u{7f}", "a+", "#", "a/+", "*", "a/>"] {
        assert!(topic::subject(topic).is_err(), "{topic}");
    }
    for subject in ["a/b", "a///b", "/a.b"] {
        assert!(!topic::write(subject.as_bytes(), &mut Vec::new()), "{subject}");
    }
}

#[test]
fn topic_filters_convert_to_subject_filters() {
    let check = |filter: &str, subject: Option<&str>| {
        assert_eq!(topic::filter(filter).ok().as_deref(), subject, "{filter}");
    };
    check("a/#", Some("a.>"));
    check("#", Some(">"));
    check("+", Some("*"));
    check("/+", Some("/.*"));
    check("a/+/", Some("a.*./"));
    check("a//#", Some("a./.>"));
    check("a/#/b", None);
    check("a+", None);
    check("a/*", Some("a.*"));
    check("a/>/b", None);
}

proptest! {
    #[test]
    fn topic_round_trips(topic in "[a-c/.$ä]{1,12}") {
        let subject = topic::subject(&topic).unwrap();
        prop_assert!(ringmesh_base::subject::is_valid_literal(subject.as_bytes()), "{}", subject);
        let mut out = Vec::new();
        prop_assert!(topic::write(subject.as_bytes(), &mut out));
        prop_assert_eq!(String::from_utf8(out).unwrap(), topic);
    }

    #[test]
    fn publish_round_trips(
        topic in "[a-z]{1,200}", payload in proptest::collection::vec(any::<u8>(), 0..300), id in 1..=IDS,
    ) {
        let head = PublishHead {
            topic: topic.as_bytes(),
            qos: Qos::ExactlyOnce,
            is_retained: true,
            is_duplicate: true,
            id,
            size: payload.len(),
        };
        let mut out = Vec::new();
        head.encode(&mut out);
        prop_assert!(out.len() <= head.len_max());
        out.extend_from_slice(&payload);
        let sent = Publish {
            topic: &topic,
            qos: Qos::ExactlyOnce,
            is_retained: true,
            is_duplicate: true,
            id,
            payload: &payload,
        };
        prop_assert_eq!(next(&out, 1000), Step::Packet(Packet::Publish(sent), out.len()));
    }
}
