//! Random bytes from the operating system.

use std::io;

/// Returns random bytes from the kernel. Early in a boot it blocks until there is enough entropy.
///
/// # Errors
/// If the system call is unavailable, as under a seccomp filter. There is no weaker fallback.
pub fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let mut rest = &mut bytes[..];
    while !rest.is_empty() {
        // SAFETY: writes at most the length passed into the slice, which outlives the call.
        let count = unsafe { libc::getrandom(rest.as_mut_ptr().cast(), rest.len(), 0) };
        match usize::try_from(count).map_err(|_| io::Error::last_os_error()) {
            Ok(count) => rest = &mut rest[count..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

/// The seed of a kernel-backed ring.
pub(crate) fn seed() -> u64 {
    u64::from_ne_bytes(random_bytes().expect("the kernel provides random numbers"))
}
