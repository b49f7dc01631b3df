//! A configuration file is read or refused, and a comment above it changes nothing.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ringmesh_config::load_text;

fuzz_target!(|text: &[u8]| {
    // A byte order mark selects the encoding, but only at the start of the file.
    if [&b"\xFE\xFF"[..], b"\xFF\xFE", b"\xEF\xBB\xBF"].iter().any(|mark| text.starts_with(mark)) {
        assert!(load_text(text).err().is_none_or(|errors| !errors.is_empty()));
        return;
    }
    let commented = [b"# more\n", text].concat();
    match (load_text(text), load_text(&commented)) {
        (Ok(one), Ok(other)) => assert_eq!(one.digest, other.digest),
        (Err(one), Err(other)) => assert!(!one.is_empty() && !other.is_empty()),
        (one, other) => panic!("{one:?}, but with a comment above {other:?}"),
    }
});
