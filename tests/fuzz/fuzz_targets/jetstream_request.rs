//! One tenant's requests cause no panic, leave a store that recovers, and never reach another
//! tenant.
//!
//! The input is a script with one step per line:
//!
//! - `subject[ reply]|payload|Header: value|...` publishes. A leading `/` stands for `$JS.API.`,
//!   and the subject `<` for the last reply subject received, such as that of an acknowledgement.
//! - `+250` advances the clock by 250 ms.
//! - `!` crashes and restarts the server.
//!
//! `#` and the byte after it stand for a boundary value, which mutation would rarely produce.

#![no_main]

use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use ringmesh_base::subject;
use ringmesh_fuzz::jetstream::{Harness, Publish};

const STEPS_MAX: usize = 64;
const BOUNDARIES: [i128; 8] =
    [0, -1, 1 << 32, 1 << 61, (1 << 63) - 1, -(1 << 63), (1 << 64) - 2, (1 << 64) - 1];

fn expand(line: &[u8]) -> Vec<u8> {
    let mut expanded = Vec::new();
    let mut bytes = line.iter().copied();
    while let Some(byte) = bytes.next() {
        match byte {
            b'/' if expanded.is_empty() => expanded.extend(b"$JS.API."),
            b'#' => {
                let index = usize::from(bytes.next().unwrap_or(0)) % BOUNDARIES.len();
                expanded.extend(BOUNDARIES[index].to_string().bytes());
            }
            _ => expanded.push(byte),
        }
    }
    expanded
}

fn header_block<'a>(lines: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let lines: Vec<u8> = lines.flat_map(|line| [line, b"\r\n"].concat()).collect();
    if lines.is_empty() { lines } else { [b"NATS/1.0\r\n", &lines[..], b"\r\n"].concat() }
}

fuzz_target!(|script: &[u8]| {
    let mut server = Harness::default();
    let [tenant, other] = server.tenants;
    let config = br#"{"name":"S","subjects":["s.>"]}"#;
    server.request(other, b"$JS.API.STREAM.CREATE.S", config).expect("a response");
    server.request(other, b"s.a", b"kept").expect("an acknowledgement");

    let mut last_reply = Vec::new();
    for line in script.split(|byte| *byte == b'\n').take(STEPS_MAX).map(expand) {
        let received = match &line[..] {
            b"!" => {
                server = server.restart();
                continue;
            }
            [b'+', millis @ ..] => {
                let millis: u32 = String::from_utf8_lossy(millis).parse().unwrap_or(1000);
                server.advance(Duration::from_millis(millis.into()))
            }
            line => {
                let mut fields = line.split(|byte| *byte == b'|');
                let mut subjects = fields.next().unwrap_or_default().split(|byte| *byte == b' ');
                let message = Publish {
                    subject: subjects
                        .next()
                        .filter(|subject| *subject != b"<")
                        .unwrap_or(&last_reply),
                    reply: subjects.next().or(Some(b"in.reply")),
                    payload: fields.next().unwrap_or_default(),
                    headers: &header_block(fields),
                };
                server.publish(tenant, message)
            }
        };
        for message in received {
            assert_eq!(message.account, tenant);
            if let (_, Some(reply)) =
                subject::delivered_as(&message.subject, message.reply.as_deref())
            {
                last_reply = reply.to_vec();
            }
        }
    }

    let info = server.restart().request(other, b"$JS.API.STREAM.INFO.S", b"").expect("a response");
    for field in [r#""messages":1,"#, r#""last_seq":1,"#, r#""consumer_count":0"#] {
        assert!(info.contains(field), "{info}");
    }
});
