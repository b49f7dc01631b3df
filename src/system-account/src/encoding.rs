//! Compression of monitoring responses and traces, negotiated with `Accept-Encoding`.

use std::io::{self, Write as _};

use flate2::Compression;
use flate2::write::GzEncoder;
use ringmesh_proto::headers;
use snap::write::FrameEncoder;

/// The content encoding that a message requests for its response or trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    /// No encoding was requested. The payload is not compressed, and has no `Content-Encoding`
    /// header.
    Unspecified,
    /// Only unsupported encodings were requested. The payload is not compressed, and its header
    /// says `identity`.
    Identity,
    Gzip,
    /// The Snappy framing format, which S2 decoders also read.
    Snappy,
}

impl Encoding {
    /// Selects an encoding from a header block. Like nats-server, this looks for substrings,
    /// ignores weights, prefers Snappy, and responds to `s2` with Snappy.
    pub(super) fn negotiate(block: &[u8]) -> Self {
        let accepted = headers::value(block, b"Accept-Encoding").unwrap_or_default();
        let accepts = |name: &[u8]| {
            accepted.windows(name.len()).any(|window| window.eq_ignore_ascii_case(name))
        };
        if accepted.is_empty() {
            Self::Unspecified
        } else if accepts(b"snappy") || accepts(b"s2") {
            Self::Snappy
        } else if accepts(b"gzip") {
            Self::Gzip
        } else {
            Self::Identity
        }
    }

    /// The header length and body of a message with this payload.
    pub(super) fn encode(self, payload: Vec<u8>) -> (u32, Vec<u8>) {
        let (name, encoded) = match self {
            Self::Unspecified => return (0, payload),
            Self::Identity => ("identity", Ok(payload)),
            Self::Gzip => ("gzip", gzip(&payload)),
            Self::Snappy => ("snappy", snappy(&payload)),
        };
        let encoded = encoded.expect("writing to a vector cannot fail");
        headers::with(&encoded, 0, "Content-Encoding", name.as_bytes())
    }
}

fn gzip(payload: &[u8]) -> io::Result<Vec<u8>> {
    // We use the fastest level, because any tenant can make the control thread do this work.
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(payload)?;
    encoder.finish()
}

fn snappy(payload: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = FrameEncoder::new(Vec::new());
    encoder.write_all(payload)?;
    encoder.into_inner().map_err(snap::write::IntoInnerError::into_error)
}
