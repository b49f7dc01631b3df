//! Plays the conversations in `tests/data/transcripts/` against a server and compares every byte.
//!
//! The real nats-server must pass each of them, so that a transcript states what clients meet in
//! the wild and not what we believe; then Ringmesh must, with one, two and four shards. Each file
//! is played three times: with whole writes, byte by byte, and cut at random places.
//! `TRANSCRIPT=part-of-a-name cargo test --test transcripts` plays some of them only.
//! The format is described in `tests/data/transcripts/README.md`.

use support::{Kind, on_each_kind};

on_each_kind! { every_transcript_passes }

fn every_transcript_passes(kind: Kind) {
    crate::protocol::runner::play_all(kind, &std::env::var("TRANSCRIPT").unwrap_or_default());
}
