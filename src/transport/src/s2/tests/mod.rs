//! Tests of the encoder and the decoder together.

mod streams;

use proptest::prelude::*;

use super::{Decoder, Encoder, Progress, S2Error};
use crate::Level;
use crate::samples::sample;

const LEVELS: [Level; 4] = [Level::Uncompressed, Level::Fast, Level::Better, Level::Best];

fn seal(level: Level, uncompressed: &[u8]) -> Vec<u8> {
    let mut wire = Vec::new();
    Encoder::new().seal(level, [uncompressed], &mut wire);
    wire
}

/// Decodes a stream in fragments, cycling through the given sizes.
fn open(wire: &[u8], fragments: &[usize]) -> Result<Vec<u8>, S2Error> {
    let mut decoder = Decoder::new(usize::MAX);
    let mut uncompressed = Vec::new();
    let mut rest = wire;
    let mut sizes = fragments.iter().cycle();
    while !rest.is_empty() {
        let size = sizes.next().map_or(rest.len(), |size| (*size).clamp(1, rest.len()));
        let (now, later) = rest.split_at(size);
        let mut progress = decoder.open(now, &mut uncompressed)?;
        while progress == Progress::Paused {
            progress = decoder.open(&[], &mut uncompressed)?;
        }
        rest = later;
    }
    Ok(uncompressed)
}

/// Realistic route traffic: repetitive, with small variations.
fn messages(count: usize, seed: u64) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut text = Vec::new();
    for number in 0..count {
        let payload = format!(
            "{{\"sensor\":\"a{}\",\"temperature\":{}.{},\"site\":\"plant-{}\",\"ok\":{}}}",
            random.u32(0..100),
            random.u32(10..30),
            random.u32(0..10),
            random.u32(0..5),
            random.bool()
        );
        let head = format!("RMSG $G site.{}.t {}\r\n", number % 7, payload.len());
        text.extend_from_slice(head.as_bytes());
        text.extend_from_slice(payload.as_bytes());
        text.extend_from_slice(b"\r\n");
    }
    text
}

#[test]
fn every_level_round_trips() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut noise = vec![0; 70_000];
    random.fill(&mut noise);
    let mut inputs = vec![messages(3000, 1), noise, vec![b'x'; 300_000], b"PONG\r\n".to_vec()];
    inputs.extend((1..200).map(|length| messages(4, 2)[..length].to_vec()));
    // Distant matches, which need four-byte offsets.
    let far = messages(700, 3);
    inputs.push([&far[..], &vec![0; 90_000], &far[..], &vec![1; 200_000], &far[..]].concat());
    let mut encoder = Encoder::new();
    for level in LEVELS {
        for uncompressed in &inputs {
            let mut wire = Vec::new();
            encoder.seal(level, [&uncompressed[..]], &mut wire);
            assert!(
                open(&wire, &[]).as_ref() == Ok(uncompressed),
                "{level:?}, {} bytes",
                uncompressed.len()
            );
        }
    }
}

#[test]
fn any_data_round_trips_from_cold_buffers() {
    for (seed, level) in (0..32).zip(LEVELS.into_iter().cycle()) {
        let mut random = fastrand::Rng::with_seed(seed);
        let text = sample(&mut random, 150_000);
        let mut wire = Vec::new();
        Encoder::new().seal(level, text.chunks(random.usize(1..70_000)), &mut wire);
        let back = open(&wire, &[random.usize(1..70_000)]);
        assert!(back.as_ref() == Ok(&text), "seed {seed}, {level:?}, {} bytes", text.len());
    }
}

#[test]
fn higher_levels_compress_better() {
    let text = messages(2000, 4);
    let lengths: Vec<_> = LEVELS.iter().map(|level| seal(*level, &text).len()).collect();
    assert!(lengths.is_sorted_by(|more, less| more > less), "{lengths:?}");
    assert!(lengths[1] * 3 < lengths[0], "{lengths:?}");
}

/// Route traffic whose payloads of `size` bytes do not compress.
fn encrypted_messages(count: usize, size: usize) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(5);
    let mut message = |_| {
        let payload: Vec<_> = (0..size).map(|_| random.u8(..)).collect();
        [format!("RMSG $G orders.new {size}\r\n").as_bytes(), &payload, b"\r\n"].concat()
    };
    (0..count).flat_map(&mut message).collect()
}

#[test]
fn control_lines_compress_between_small_encrypted_payloads() {
    let traffic = encrypted_messages(500, 256);
    for level in &LEVELS[1..] {
        let sealed = seal(*level, &traffic).len();
        assert!(sealed * 100 < traffic.len() * 95, "{level:?}: {sealed} of {}", traffic.len());
    }
}

#[test]
fn a_small_flush_gains_from_matches_of_four_bytes() {
    let mut random = fastrand::Rng::with_seed(8);
    let mut word = |_| [*b"word", [random.u8(..), random.u8(..), random.u8(..), random.u8(..)]];
    let text: Vec<u8> = (0..120).flat_map(&mut word).flatten().collect();
    assert!(seal(Level::Fast, &text).len() < text.len());
}

#[test]
fn the_search_recovers_after_input_that_does_not_compress() {
    let encrypted = encrypted_messages(200, 2000);
    let text = messages(2000, 6);
    for level in &LEVELS[1..] {
        let apart = encrypted.len() + seal(*level, &text).len();
        let together = seal(*level, &[&encrypted[..], &text].concat()).len();
        assert!(together * 100 < apart * 102, "{level:?}: {together} against {apart}");
    }
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn stream_can_be_split_anywhere(
        seed in any::<u64>(),
        fragments in proptest::collection::vec(1_usize..5000, 1..6),
        slices in proptest::collection::vec(0_usize..2000, 1..6),
    ) {
        let text = messages(200, seed);
        let mut rest = &text[..];
        let mut parts = Vec::new();
        let mut sizes = slices.iter().cycle();
        while !rest.is_empty() && parts.len() < 1000 {
            let (now, later) = rest.split_at((*sizes.next().unwrap()).min(rest.len()));
            parts.push(now);
            rest = later;
        }
        parts.push(rest);
        let mut encoder = Encoder::new();
        for level in LEVELS {
            let mut wire = Vec::new();
            encoder.seal(level, parts.iter().copied(), &mut wire);
            encoder.seal(level, [&b"PING\r\n"[..]], &mut wire);
            let expected = [&text[..], b"PING\r\n"].concat();
            prop_assert!(open(&wire, &fragments).as_ref() == Ok(&expected), "{:?}", level);
        }
    }
}
