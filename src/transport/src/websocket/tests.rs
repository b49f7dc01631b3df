//! Framing and handshake tests, based on the RFCs and on recorded sessions.

use super::upgrade::{ClientHandshake, Negotiated, Origin, Outcome, Rules, respond};
use super::{Deflate, FrameError, Limits, Progress, WebSocket};
use crate::samples::sample;

const LIMITS: Limits = Limits { message_max: 1 << 20 };

fn websocket(compresses: bool) -> WebSocket {
    let negotiated = Negotiated { compresses, is_masked: true, ..Negotiated::default() };
    WebSocket::new(negotiated, Vec::new(), LIMITS)
}

/// A masked frame.
fn frame(first: u8, payload: &[u8]) -> Vec<u8> {
    let mut wire = Vec::new();
    super::write_frame(&mut wire, first, payload, Some([0x37, 0xfa, 0x21, 0x3d]));
    wire
}

/// Decodes `wire` with every fragment size.
#[track_caller]
fn check(compresses: bool, wire: &[u8], expected: Result<&[u8], &str>) {
    for size in 1..=wire.len() {
        let mut end = websocket(compresses);
        let mut decoded = Vec::new();
        let mut deflate = Deflate::default();
        let mut fragments = wire.chunks(size);
        let opened = fragments
            .try_for_each(|fragment| end.open(&mut deflate, fragment, &mut decoded).map(|_| ()));
        let got = opened.map(|()| &*decoded).map_err(|FrameError { text, .. }| text);
        assert_eq!(got, expected.map_err(str::to_owned), "in chunks of {size}");
    }
}

#[test]
fn frames_decode_with_any_fragmentation() {
    let known = [0x82, 0x86, 0x37, 0xfa, 0x21, 0x3d, 0x67, 0xb3, 0x6f, 0x7a, 0x3a, 0xf0];
    check(false, &known, Ok(b"PING\r\n"));
    let long = vec![b'x'; 300];
    let cut = [frame(1, b"PU"), frame(0x89, b"?"), frame(0, &long), frame(0x80, b"B")].concat();
    check(false, &cut, Ok(&[b"PU", &*long, b"B"].concat()));
}

#[test]
fn protocol_violations_are_reported_in_the_close_frame() {
    for (wire, text) in [
        (vec![0x82, 0x01, b'a'], "mask bit missing"),
        (frame(0xa2, b"a"), "RSV2 and RSV3 must be clear"),
        (frame(0xc2, b"a"), "compressed frame received without negotiated permessage-deflate"),
        (frame(0x83, b"a"), "unknown opcode 3"),
        (frame(0x89, &[0; 126]), "control frame length bigger than maximum allowed of 125 bytes"),
        (frame(0x09, b"a"), "control frame does not have final bit set"),
        (frame(0x80, b"a"), "invalid continuation frame"),
        (
            [frame(2, b"a"), frame(2, b"a")].concat(),
            "new message started before final frame for previous message was received",
        ),
        (frame(0x88, b"a"), "close frame payload cannot be 1 byte"),
        (frame(0x88, &[0, 99]), "invalid close status code 99"),
        (frame(0x88, &[3, 232, 0xff]), "invalid utf8 body in close frame"),
    ] {
        let mut end = websocket(false);
        let mut decoded = Vec::new();
        let mut output = Vec::new();
        let error = end.open(&mut Deflate::default(), &wire, &mut decoded).unwrap_err();
        assert_eq!(error.text, text);
        end.close(&mut output);
        assert!(output[0] == 0x88 && output[4..] == *text.as_bytes(), "{output:?}");
    }
}

#[test]
fn ping_and_close_are_echoed() {
    let mut end = websocket(false);
    let mut decoded = Vec::new();
    let mut output = Vec::new();
    let wire = [frame(0x89, b"abc"), frame(0x88, &[3, 232, b'x'])].concat();
    let _ = end.open(&mut Deflate::default(), &wire, &mut decoded).unwrap();
    assert!(end.peer_has_closed() && decoded.is_empty());
    end.set_close_frame(1008, "no");
    end.close(&mut output);
    assert_eq!(output, [0x8a, 3, b'a', b'b', b'c', 0x88, 3, 3, 232, b'x']);
    end.close(&mut output);
    assert_eq!(output.len(), 10, "once");
}

#[test]
fn compressed_messages_round_trip() {
    check(true, &frame(0xc2, &[0x0a, 0xf0, 0xf4, 0x73, 0xe7, 0xe5, 0x02, 0x00]), Ok(b"PING\r\n"));
    let mut end = websocket(true);
    let mut deflate = Deflate::default();
    for size in [1, 64, 65, 5000, 900_000] {
        let text: Vec<u8> =
            (0..size).map(|at: usize| u8::try_from(at * at % 251).unwrap_or(0) / 8).collect();
        let mut wire = Vec::new();
        end.seal(&mut deflate, text.chunks(1000), &mut wire);
        assert_eq!(wire[0], if size > 64 { 0xc2 } else { 0x82 });
        assert!(size < 5000 || wire.len() < size, "{size}: {}", wire.len());
        // As if the client had sent it.
        let negotiated = Negotiated { compresses: true, is_masked: false, ..Negotiated::default() };
        let mut other = WebSocket::new(negotiated, Vec::new(), LIMITS);
        let mut back = Vec::new();
        assert_eq!(other.open(&mut deflate, &wire, &mut back).unwrap(), Progress::Done);
        assert!(back == text, "{size}");
    }
}

/// The buffers are new for each seed, because a buffer that has grown hides a lack of room.
#[test]
fn any_message_is_compressed_whole_from_cold_buffers() {
    for seed in 0..100 {
        let mut random = fastrand::Rng::with_seed(seed);
        let (mut sender, mut deflate) = (websocket(true), Deflate::default());
        let negotiated = Negotiated { compresses: true, is_masked: false, ..Negotiated::default() };
        let mut receiver = WebSocket::new(negotiated, Vec::new(), LIMITS);
        let text = sample(&mut random, 150_000);
        let mut wire = Vec::new();
        sender.seal(&mut deflate, text.chunks(random.usize(1..70_000)), &mut wire);
        assert_eq!(wire[0], 0xc2, "seed {seed}");
        let (mut inflate, mut back) = (Deflate::default(), Vec::new());
        for fragment in wire.chunks(random.usize(1..70_000)) {
            assert_eq!(receiver.open(&mut inflate, fragment, &mut back).unwrap(), Progress::Done);
        }
        assert!(back == text, "seed {seed}: {} of {} bytes", back.len(), text.len());
    }
}

#[test]
fn decompression_bomb_is_rejected() {
    let mut end = websocket(true);
    let mut deflate = Deflate::default();
    let mut bomb = Vec::new();
    end.seal(&mut deflate, [&*vec![0; 50 << 20]], &mut bomb);
    assert!(bomb.len() < 500 << 10);
    let negotiated = Negotiated { compresses: true, is_masked: false, ..Negotiated::default() };
    let mut other = WebSocket::new(negotiated, Vec::new(), LIMITS);
    let mut decoded = Vec::new();
    let error = other.open(&mut deflate, &bomb, &mut decoded).unwrap_err();
    assert_eq!(error.text, "maximum payload exceeded");
    assert!(decoded.capacity() < 3 << 20, "{}", decoded.capacity());
    // The compressed size is limited too.
    let mut other = websocket(true);
    let size = vec![0; 600 << 10];
    let _ = other.open(&mut deflate, &frame(0x42, &size), &mut decoded).unwrap();
    assert!(other.open(&mut deflate, &frame(0, &size), &mut decoded).is_err());
}

#[test]
fn highly_compressed_input_is_decoded_incrementally() {
    let mut end = websocket(true);
    let mut deflate = Deflate::default();
    let mut wire = Vec::new();
    for _ in 0..100 {
        end.seal(&mut deflate, [&*vec![7; 100_000]], &mut wire);
    }
    assert!(wire.len() < 50_000, "{}", wire.len());
    let negotiated = Negotiated { compresses: true, is_masked: false, ..Negotiated::default() };
    let mut other = WebSocket::new(negotiated, Vec::new(), LIMITS);
    let mut decoded = Vec::new();
    let (first, mut rest) = wire.split_at(wire.len() / 2);
    let mut progress = other.open(&mut deflate, first, &mut decoded).unwrap();
    let mut all = decoded.len();
    assert!(other.buffered_bytes() > 0);
    // New input is queued behind the buffered input.
    while progress == Progress::Paused || !rest.is_empty() {
        decoded.clear();
        progress = other.open(&mut deflate, std::mem::take(&mut rest), &mut decoded).unwrap();
        all += decoded.len();
        assert!(
            decoded.len() < 500_000 && decoded.iter().all(|byte| *byte == 7),
            "{}",
            decoded.len()
        );
    }
    assert_eq!((all, other.buffered_bytes()), (10_000_000, 0));
}

#[test]
fn browsers_get_small_frames() {
    let negotiated = Negotiated { has_small_frames: true, ..Negotiated::default() };
    let mut end = WebSocket::new(negotiated, Vec::new(), LIMITS);
    let mut wire = Vec::new();
    end.seal(&mut Deflate::default(), [&*vec![7; 10_000]], &mut wire);
    assert_eq!(wire.len(), 10_000 + 3 * 4);
    assert_eq!([wire[0], wire[4100], wire[8200]], [2, 0, 0x80]);
}

const REQUEST: &str = "GET / HTTP/1.1\r\nHost: a.test:80\r\nUpgrade: websocket\r\n\
    Connection: keep-alive, Upgrade\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
    Sec-WebSocket-Version: 13\r\n\r\n";

#[test]
fn upgrade_response_has_the_accept_key() {
    let Outcome::Upgraded(negotiated, text) = respond(REQUEST.as_bytes(), &Rules::default()) else {
        panic!("refused");
    };
    assert_eq!(*negotiated, Negotiated { is_masked: true, ..Negotiated::default() });
    let text = String::from_utf8(text).unwrap();
    assert!(text.contains("Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"), "{text}");
    for end in 0..REQUEST.len() {
        assert_eq!(respond(&REQUEST.as_bytes()[..end], &Rules::default()), Outcome::Incomplete);
    }
    let request = REQUEST.replacen("GET /", "GET /mqtt?x=y", 1);
    let rules = Rules { mqtt: true, ..Rules::default() };
    let Outcome::Upgraded(negotiated, text) = respond(request.as_bytes(), &rules) else {
        panic!("refused");
    };
    let text = String::from_utf8(text).unwrap();
    assert!(negotiated.is_mqtt && text.contains("Sec-WebSocket-Protocol: mqtt\r\n"), "{text}");
    let more = format!("{REQUEST}x");
    assert!(matches!(respond(more.as_bytes(), &Rules::default()), Outcome::Broken(_)));
}

#[test]
fn large_upgrade_requests_pass_and_endless_ones_get_status_431() {
    let with = |headers: String| REQUEST.replacen("\r\n", &format!("\r\n{headers}"), 1);
    let cookie = |len| with(format!("Cookie: a={}\r\n", "x".repeat(len)));
    let headers = |count| with("X: y\r\n".repeat(count));
    let outcome = |request: &str| respond(request.as_bytes(), &Rules::default());
    for request in [cookie(60_000), headers(500)] {
        assert_eq!(outcome(request.trim_end()), Outcome::Incomplete);
        assert!(matches!(outcome(&request), Outcome::Upgraded(..)));
    }
    for request in [cookie(70_000), headers(2000)] {
        let Outcome::TooLarge(response, _) = outcome(request.trim_end()) else {
            panic!("admitted")
        };
        assert!(response.starts_with(b"HTTP/1.1 431 "));
    }
}

#[test]
fn invalid_upgrade_requests_are_rejected_with_a_reason() {
    let origins = Rules { same_origin: true, ..Rules::default() };
    let listed = Rules {
        allowed_origins: vec![Origin::parse("https://Page.test").unwrap()],
        ..Rules::default()
    };
    let defaults = Rules::default();
    for (from, to, rules, status, why) in [
        ("GET", "PUT", &defaults, 405, "request method must be GET"),
        ("Host", "Hast", &defaults, 400, "missing required Host header"),
        ("GET /", "GET /x/mqtt", &defaults, 404, "mqtt websocket endpoint not enabled"),
        ("Upgrade: web", "Upgrade: wob", &defaults, 400, "invalid value for header 'Upgrade'"),
        ("alive, Upgrade", "alive", &defaults, 400, "invalid value for header 'Connection'"),
        ("-Key", "-Kay", &defaults, 400, "key missing"),
        ("dGhl", "", &defaults, 400, "invalid websocket key"),
        ("13", "12", &defaults, 400, "invalid version"),
        (
            "Host",
            "Origin: https://a.test\r\nHost",
            &origins,
            403,
            "origin not allowed: not same origin",
        ),
        (
            "Host",
            "Origin: http://page.test\r\nHost",
            &listed,
            403,
            "origin not allowed: not in the allowed list",
        ),
    ] {
        let request = REQUEST.replacen(from, to, 1);
        let Outcome::Refused(text, reason) = respond(request.as_bytes(), rules) else {
            panic!("accepted: {request}");
        };
        assert_eq!(reason, why);
        assert!(text.starts_with(format!("HTTP/1.1 {status} ").as_bytes()), "{why}");
    }
    for origin in ["http://A.test", "http://a.test:80"] {
        let request = REQUEST.replacen("Host", &format!("Origin: {origin}\r\nHost"), 1);
        assert!(matches!(respond(request.as_bytes(), &origins), Outcome::Upgraded(..)), "{origin}");
    }
}

#[test]
fn cookies_hold_credentials() {
    let mut rules = Rules::default();
    rules.cookies.user = "u".to_owned();
    rules.cookies.pass = "p".to_owned();
    let request = REQUEST.replacen("Host", "Cookie: a=1; u=ann; p=\"x=y\"\r\nHost", 1);
    let Outcome::Upgraded(negotiated, _) = respond(request.as_bytes(), &rules) else {
        panic!("refused")
    };
    let cookies = &negotiated.cookies;
    assert_eq!((cookies.user.as_deref(), cookies.pass.as_deref()), (Some("ann"), Some("x=y")));
    assert_eq!(cookies.token, None);
    assert!(!format!("{negotiated:?}").contains("x=y"), "no secret is printed");
}

#[test]
fn leaf_node_client_interoperates_with_the_server() {
    let rules = Rules { compression: true, leafnodes: true, ..Rules::default() };
    let key = [7; 16];
    let text = b"LS+ a\r\n".repeat(100);
    for (compression, no_masking) in [(false, false), (false, true), (true, false), (true, true)] {
        let host = "hub:80".to_owned();
        let path = "/at/".to_owned();
        let options = ClientHandshake { host, path, compression, no_masking };
        let request = options.request(&key);
        assert!(request.starts_with(b"GET /at/leafnode HTTP/1.1\r\nHost: hub:80\r\n"));
        let Outcome::Upgraded(negotiated, mut output) = respond(&request, &rules) else { panic!() };
        assert!(negotiated.is_leaf && negotiated.compresses == compression);
        let mut hub = WebSocket::new(*negotiated, Vec::new(), LIMITS);
        let mut deflate = Deflate::default();
        assert_eq!(options.agree(&key, &output[..output.len() - 1]), Ok(None));
        assert!(options.agree(&[8; 16], &output).is_err(), "the response to another request");
        hub.seal(&mut deflate, [&text[..]], &mut output);
        let (len, negotiated) = options.agree(&key, &output).unwrap().unwrap();
        assert_eq!(negotiated.mask_seed.is_none(), no_masking);
        let mut leaf = WebSocket::new(negotiated, Vec::new(), LIMITS);
        leaf.keep(output.split_off(len));
        let mut decoded = Vec::new();
        let mut wire = Vec::new();
        assert_eq!(leaf.open(&mut deflate, &[], &mut decoded), Ok(Progress::Done));
        leaf.seal(&mut deflate, [&text[..]], &mut wire);
        assert_eq!(hub.open(&mut deflate, &wire, &mut decoded), Ok(Progress::Done));
        assert!(decoded == [&*text, &*text].concat());
    }
}

#[test]
fn safari_gets_compressed_messages_in_one_frame() {
    let offer = "Sec-WebSocket-Extensions: permessage-deflate\r\n";
    for (agent, offer, has_small_frames) in [
        ("Version/17.0 Safari/605", offer, false),
        ("Version/17.0 Safari/605", "", true),
        ("Chrome/120.0 Safari/537", offer, true),
    ] {
        let request =
            REQUEST.replacen("Host", &format!("User-Agent: Mozilla/5.0 {agent}\r\n{offer}Host"), 1);
        let rules = Rules { compression: true, ..Rules::default() };
        let Outcome::Upgraded(negotiated, _) = respond(request.as_bytes(), &rules) else {
            panic!("refused");
        };
        assert_eq!(negotiated.has_small_frames, has_small_frames, "{agent} {offer}");
    }
}
