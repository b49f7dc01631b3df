//! A client's certificate, which the server rewrites if webpki would refuse it only for its version
//! or for a harmless extension. Rewriting must not panic, and must not let any certificate pass
//! that the CA has not issued.
//!
//! The CA of `data/ca.pem` has signed the seeds. Its key no longer exists.

#![no_main]

use std::sync::LazyLock;
use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use ringmesh_transport::tls::{TlsAcceptor, TlsOptions};

/// The valid certificates. Each needs rewriting for another reason, except for the first.
const VALID: [&[u8]; 5] = [
    include_bytes!("../seeds/certificate/ordinary"),
    include_bytes!("../seeds/certificate/version_1"),
    include_bytes!("../seeds/certificate/marked_as_ca"),
    include_bytes!("../seeds/certificate/any_usage"),
    include_bytes!("../seeds/certificate/critical_policy"),
];
/// The tag and the length of the sequence that encloses each of them.
const HEADER_LEN: usize = 4;
/// A time at which they are valid, in 2030.
const NOW: Duration = Duration::from_secs(1_900_000_000);

static ACCEPTOR: LazyLock<TlsAcceptor> = LazyLock::new(|| {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    let server = rcgen::generate_simple_self_signed(["server.test".to_owned()]).unwrap();
    let options = TlsOptions::new(
        write("server.pem", &server.cert.pem()),
        write("server.key", &server.signing_key.serialize_pem()),
        Some(write("ca.pem", include_str!("../data/ca.pem"))),
    );
    TlsAcceptor::new(&options).unwrap()
});

fuzz_target!(|input: &[u8]| {
    if ACCEPTOR.accepts(&[input.into()], NOW) {
        // No signature covers the header, whose length can be encoded in several ways.
        let is_issued = VALID.iter().any(|valid| input.ends_with(&valid[HEADER_LEN..]));
        assert!(is_issued, "an invalid certificate is accepted");
    } else {
        assert!(!VALID.contains(&input), "a valid certificate is refused");
    }
});
