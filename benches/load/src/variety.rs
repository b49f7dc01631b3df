//! Messages that differ from one to the next, as those of applications do.
//!
//! A server may take a shortcut for a publisher that repeats one control line, so such traffic
//! shows only its best case.

use crate::args::{VarietyArgs, Vary};
use crate::wire::encode_pub;
use std::io::Write as _;

/// The smallest payload: it holds a timestamp.
const PAYLOAD_BYTES_MIN: usize = 8;
/// The length of the header block with its `traceparent`.
const HEADER_BYTES: usize = 82;

/// What varies. The default is nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Variety {
    pub(crate) sizes: bool,
    headers: bool,
    requests: bool,
}

impl From<&VarietyArgs> for Variety {
    fn from(args: &VarietyArgs) -> Self {
        Self {
            sizes: args.vary.contains(&Vary::Sizes),
            headers: args.vary.contains(&Vary::Headers),
            requests: args.vary.contains(&Vary::Requests),
        }
    }
}

impl Variety {
    /// Appends message `number`, whose payload is a prefix of `body`. Returns the payload's offset
    /// in `out`.
    pub(crate) fn encode(
        self,
        out: &mut Vec<u8>,
        subject: &str,
        number: u64,
        body: &[u8],
    ) -> usize {
        let hash = (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut payload = body;
        if self.sizes {
            let shortest = (body.len() / 2).max(PAYLOAD_BYTES_MIN);
            payload = &body[..shortest + (hash >> 32) as usize % (body.len() - shortest + 1)];
        }
        // The inbox has the shape of the Go client's: 22 characters, and 8 for the request.
        let inbox = self.requests.then(|| format!("_INBOX.{:022}.{number:08x}", 0));
        if self.headers {
            let (space, inbox) = inbox.as_ref().map_or(("", ""), |inbox| (" ", inbox));
            let total = HEADER_BYTES + payload.len();
            write!(
                out,
                "HPUB {subject}{space}{inbox} {HEADER_BYTES} {total}\r\n\
                 NATS/1.0\r\ntraceparent: 00-{hash:016x}{number:016x}-{hash:016x}-01\r\n\r\n"
            )
            .expect("a vector takes every write");
            out.extend_from_slice(payload);
            out.extend_from_slice(b"\r\n");
        } else {
            encode_pub(out, subject.as_bytes(), inbox.as_ref().map(String::as_bytes), payload);
        }
        out.len() - 2 - payload.len()
    }

    /// The subject and queue group of subscriber `index`. Each subscriber has a group of its own,
    /// so that it still gets every message.
    pub(crate) fn subscription(self, filter: &str, index: u32) -> String {
        if self.requests { format!("{filter} workers{index}") } else { filter.into() }
    }

    /// A suffix for the report's description of the load.
    pub(crate) fn describe(self) -> String {
        let parts = [
            (self.sizes, ", varying sizes"),
            (self.headers, ", traced"),
            (self.requests, ", as requests"),
        ];
        parts.iter().filter(|(varies, _)| *varies).map(|(_, text)| *text).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Each of the first 1,000 messages, as the text before its payload and the payload's length.
    fn messages(vary: &[Vary], size: usize) -> Vec<(String, usize)> {
        let variety = Variety::from(&VarietyArgs { vary: vary.to_vec() });
        let encode = |number| {
            let mut out = Vec::new();
            let offset = variety.encode(&mut out, "a", number, &vec![b'x'; size]);
            (String::from_utf8(out[..offset].to_vec()).unwrap(), out.len() - offset - 2)
        };
        (0..1000).map(encode).collect()
    }

    #[test]
    fn sizes_vary_from_half_but_leave_room_for_the_timestamp() {
        for (size, expected) in [(128, 64..=128), (10, 8..=10), (8, 8..=8)] {
            let lengths = messages(&[Vary::Sizes], size).into_iter().map(|(_, len)| len);
            assert_eq!(lengths.collect::<BTreeSet<_>>(), expected.collect(), "{size}");
        }
    }

    #[test]
    fn headers_and_inboxes_are_unique() {
        for (vary, distinct) in [(&[][..], 1), (&[Vary::Headers], 1000), (&[Vary::Requests], 1000)]
        {
            assert_eq!(BTreeSet::from_iter(messages(vary, 16)).len(), distinct, "{vary:?}");
        }
    }

    #[test]
    fn the_control_line_states_the_length_of_the_headers() {
        let (head, _) = &messages(&[Vary::Headers, Vary::Requests], 16)[1];
        let (line, headers) = head.split_once("\r\n").unwrap();
        assert_eq!(line, "HPUB a _INBOX.0000000000000000000000.00000001 82 98");
        assert_eq!(headers.len(), HEADER_BYTES);
    }
}
