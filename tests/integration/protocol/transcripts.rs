//! Plays the conversations in `tests/data/transcripts/` against a server and compares every byte.
//!
//! The real nats-server must pass each of them, so that a transcript states what clients meet in
//! the wild and not what we believe; then Ringmesh must, with one, two and four shards. Each file
//! is played three times: with whole writes, byte by byte, and cut at random places.
//! `TRANSCRIPT=part-of-a-name cargo test --test integration transcripts` plays some of them only.
//! The format is described in `tests/data/transcripts/README.md`.

use support::Kind;

// Not `on_each_kind`: the transcripts run on every kind in the default run too.
#[test]
fn every_transcript_passes() {
    let filter = std::env::var("TRANSCRIPT").unwrap_or_default();
    super::runner::play_all(Kind::NatsServer, &filter);
    for shards in [1, 2, 4] {
        super::runner::play_all(Kind::Ringmesh { shards }, &filter);
    }
}
