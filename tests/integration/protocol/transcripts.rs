//! Runs the transcripts in `tests/data/transcripts/` and compares every byte.
//!
//! Each must pass on nats-server, which validates it, and on Ringmesh with one, two and four
//! shards. Input is written whole, byte by byte and split at random offsets.
//! `TRANSCRIPT=part-of-a-name` selects files. The directory's README describes the format.

use ringmesh_test_support::Kind;

// Not `on_each_kind`: the transcripts run on every kind in the default run too.
#[test]
fn every_transcript_passes() {
    let filter = std::env::var("TRANSCRIPT").unwrap_or_default();
    super::runner::play_all(Kind::NatsServer, &filter);
    for shards in [1, 2, 4] {
        super::runner::play_all(Kind::Ringmesh { shards }, &filter);
    }
}
