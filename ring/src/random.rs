//! Random bytes from the operating system.

use std::io;

use rustix::rand::{GetRandomFlags, getrandom};

/// Returns random bytes from the kernel. Early in a boot it blocks until there is enough entropy.
///
/// # Errors
/// If the system call is unavailable, as under a seccomp filter. There is no weaker fallback.
pub fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let mut rest = &mut bytes[..];
    while !rest.is_empty() {
        match getrandom(&mut *rest, GetRandomFlags::empty()) {
            Ok(count) => rest = &mut rest[count..],
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(bytes)
}

/// The seed of a kernel-backed ring.
pub(crate) fn seed() -> u64 {
    u64::from_ne_bytes(random_bytes().expect("the kernel provides random numbers"))
}
