//! A smoke test of the fuzz targets on stable Rust, with their seeds, mutations and random bytes.
//! `scripts/fuzz` runs coverage-guided fuzzing, which needs nightly. `FUZZ_RUNS=1000000` sets the
//! number of inputs per target.

#![allow(clippy::print_stderr, reason = "a failure names its input")]

#[path = "../fuzz/src/lib.rs"]
pub(crate) mod shared;

use std::fs;
use std::path::Path;

use ringmesh_test_support::OnPanic;

/// Iterations per target.
const RUNS: u64 = 20_000;
/// Iterations for targets that verify a signature or decompress.
const TRANSPORT_RUNS: u64 = 5_000;
/// Iterations for targets that start a server for every input.
const JETSTREAM_RUNS: u64 = 500;
/// Iterations for the target that starts one three times.
const RESTART_RUNS: u64 = 100;
/// Iterations for the target that forms a cluster for every input.
const CLUSTER_RUNS: u64 = 60;
const RANDOM_BYTES_MAX: usize = 300;

/// Defines one test per target file.
macro_rules! targets {
    ($($name:ident: $file:literal;)*) => {
        $(
            #[path = $file]
            #[allow(unused_attributes, reason = "the fuzzer brings its own main")]
            #[allow(clippy::cast_possible_truncation, reason = "inputs are short")]
            mod $name;
        )*

        mod on_stable_rust {
            $(
                #[test]
                #[ignore = "slow"]
                fn $name() {
                    super::smoke(stringify!($name), super::$name::run);
                }
            )*

            #[test]
            fn no_target_is_missing() {
                let all = [$(concat!(stringify!($name), ".rs")),*];
                super::check_all_are_here(&all);
            }
        }
    };
}

targets! {
    backup: "../fuzz/fuzz_targets/backup.rs";
    certificate: "../fuzz/fuzz_targets/certificate.rs";
    client_parser: "../fuzz/fuzz_targets/client_parser.rs";
    config: "../fuzz/fuzz_targets/config.rs";
    headers: "../fuzz/fuzz_targets/headers.rs";
    jetstream_request: "../fuzz/fuzz_targets/jetstream_request.rs";
    jwt: "../fuzz/fuzz_targets/jwt.rs";
    mqtt_parser: "../fuzz/fuzz_targets/mqtt_parser.rs";
    replication_message: "../fuzz/fuzz_targets/replication_message.rs";
    route_parser: "../fuzz/fuzz_targets/route_parser.rs";
    s2_stream: "../fuzz/fuzz_targets/s2_stream.rs";
    stored_records: "../fuzz/fuzz_targets/stored_records.rs";
    sublist_vs_naive: "../fuzz/fuzz_targets/sublist_vs_naive.rs";
    websocket_frames: "../fuzz/fuzz_targets/websocket_frames.rs";
}

// Below the targets, so that they need their own import.
macro_rules! fuzz_target {
    (|$input:ident: &[u8]| $body:expr) => {
        pub fn run($input: &[u8]) {
            $body;
        }
    };
    (|$input:ident: $from:ty| $body:expr) => {
        pub fn run(bytes: &[u8]) {
            let mut source = libfuzzer_sys::arbitrary::Unstructured::new(bytes);
            if let Ok($input) = <$from as Arbitrary>::arbitrary(&mut source) {
                $body;
            }
        }
    };
}
pub(crate) use fuzz_target;

fn fuzz() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../fuzz"))
}

fn smoke(name: &'static str, target: fn(&[u8])) {
    let seeds = fs::read_dir(fuzz().join("seeds").join(name)).into_iter().flatten();
    let mut seeds: Vec<_> = seeds.map(|seed| fs::read(seed.unwrap().path()).unwrap()).collect();
    seeds.sort_unstable();
    for seed in &seeds {
        target(seed);
    }
    let runs = match name {
        "replication_message" => CLUSTER_RUNS,
        "backup" | "jetstream_request" => JETSTREAM_RUNS,
        "certificate" | "websocket_frames" => TRANSPORT_RUNS,
        "stored_records" => RESTART_RUNS,
        _ => RUNS,
    };
    let runs = std::env::var("FUZZ_RUNS").map_or(runs, |runs| runs.parse().unwrap());
    for run in 0..runs {
        let mut random = fastrand::Rng::with_seed(run);
        let mut input = match random.choice(&seeds) {
            Some(seed) if run % 4 > 0 => seed.clone(),
            _ => {
                let len = random.usize(..RANDOM_BYTES_MAX);
                std::iter::repeat_with(|| random.u8(..)).take(len).collect()
            }
        };
        for _ in 0..random.usize(1..5) {
            ringmesh_test_support::mutate(&mut input, &mut random);
        }
        let _hint = OnPanic(|| format!("run {run} of {name}: b\"{}\"", input.escape_ascii()));
        target(&input);
    }
}

fn check_all_are_here(all: &[&str]) {
    let files = fs::read_dir(fuzz().join("fuzz_targets")).unwrap();
    let mut names: Vec<_> = files.map(|file| file.unwrap().file_name()).collect();
    names.sort_unstable();
    assert_eq!(names, all);
}
