//! Keeps a statically linked program from loading the host's name service modules.
//!
//! Even a static glibc loads the modules that `/etc/nsswitch.conf` names, such as `myhostname` or
//! `resolve`. Those bring the host's own glibc into the process, and two versions of glibc crash
//! each other. For example, a program built on Debian 12 dies with SIGFPE on Debian 13 when the
//! name of a peer stops resolving, because the lookup then falls through to `myhostname`.

/// Makes this process resolve host names by `/etc/hosts` and DNS alone, whatever
/// `/etc/nsswitch.conf` says. Since version 2.34, glibc has both methods built in.
///
/// Call this at the start of `main`, before any lookup.
pub fn use_builtin_name_lookup() {
    #[cfg(target_env = "gnu")]
    {
        use std::ffi::{c_char, c_int};

        // Declared in <nss.h>.
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
        }
        // SAFETY: both arguments are static strings that end with a NUL. glibc never frees the list
        // of services that this replaces, so a lookup that still uses that list is not harmed.
        let result = unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
        assert_eq!(result, 0, "glibc rejects its built-in name services");
    }
}
