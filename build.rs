//! Links optimised builds with `scripts/packaging/text-order.ld`.
//!
//! The kernel maps 64 KiB of the executable around each page fault, so code that runs should be
//! contiguous. `scripts/order-functions` generates the linker script.

use std::env;

const SCRIPT: &str = "scripts/packaging/text-order.ld";

fn main() {
    println!("cargo::rerun-if-changed={SCRIPT}");
    let var = |name| env::var(name).unwrap_or_default();
    // The default linkers, lld and GNU ld, support the script's `INSERT`. mold and gold do not.
    let flags = var("CARGO_ENCODED_RUSTFLAGS");
    let is_default_linker = var("RUSTC_LINKER").is_empty() && !flags.contains("link");
    if var("PROFILE") == "release" && is_default_linker {
        println!("cargo::rustc-link-arg-bins=-T{}/{SCRIPT}", var("CARGO_MANIFEST_DIR"));
    }
}
