//! The pid file, the ports file, and the text of files that users provide.
//!
//! As in nats-server, the ports file is removed on shutdown and the pid file is not.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use serde::Serialize;

/// The text of a file: UTF-8, unless a byte order mark says UTF-16. Invalid bytes, such as those of
/// a remark in Latin-1, become replacement characters.
#[must_use]
pub fn decode_text(bytes: &[u8]) -> Cow<'_, str> {
    encoding_rs::UTF_8.decode(bytes).0
}

/// Writes the pid to `path` in decimal, without a newline and with mode 0600.
///
/// # Errors
/// The I/O error, with the path.
pub fn write_pid_file(path: &Path) -> Result<(), String> {
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
    file.and_then(|mut file| file.write_all(std::process::id().to_string().as_bytes()))
        .map_err(|error| open_error(path, &error))
}

/// Formats a failure to open `path` as Go does.
#[must_use]
pub fn open_error(path: &Path, error: &io::Error) -> String {
    format!("open {}: {}", path.display(), os_error(error))
}

/// Formats an OS error as Go does: the `strerror` text in lower case.
#[must_use]
pub fn os_error(error: &io::Error) -> String {
    error
        .raw_os_error()
        .map_or_else(|| error.to_string(), |code| ringmesh_ring::Errno(code).to_string())
}

/// The contents of the ports file, from which scripts learn the ports that the system has picked.
/// It lists the URLs of each enabled listener.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Ports {
    /// The URLs for clients.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nats: Vec<String>,
    /// The URLs of the monitoring endpoints.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub monitoring: Vec<String>,
    /// The URLs for routes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cluster: Vec<String>,
    /// The URLs of the profiler.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub profile: Vec<String>,
    /// The URLs for WebSocket clients.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub websocket: Vec<String>,
}

/// The ports file of this process. It is removed when this is dropped.
#[derive(Debug)]
pub struct PortsFile {
    path: PathBuf,
}

impl PortsFile {
    /// Writes `<program>_<pid>.ports` in `directory`.
    ///
    /// # Errors
    /// The line to log.
    pub fn write(directory: &Path, program: &str, ports: &Ports) -> Result<Self, String> {
        let path = directory.join(format!("{program}_{}.ports", std::process::id()));
        let text = serde_json::to_vec(ports).map_err(io::Error::from);
        text.and_then(|text| fs::write(&path, text)).map_err(|error| {
            let why = open_error(&path, &error);
            format!("Error writing ports file ({}): {why}", path.display())
        })?;
        Ok(Self { path })
    }

    /// Where the file is.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for PortsFile {
    fn drop(&mut self) {
        #[expect(clippy::let_underscore_must_use, reason = "it may be gone already")]
        let _ = fs::remove_file(&self.path);
    }
}

/// The URLs under which a listener can be reached: its address, or, for a wildcard, every address
/// of this host (of both families for the IPv6 wildcard).
#[must_use]
pub fn listen_urls(scheme: &str, listener: SocketAddr) -> Vec<String> {
    let addresses = if listener.ip().is_unspecified() {
        let every = listener.is_ipv6();
        local_addresses().into_iter().filter(|ip| every || ip.is_ipv4()).collect()
    } else {
        vec![listener.ip()]
    };
    let url = |ip| format!("{scheme}://{}", SocketAddr::new(ip, listener.port()));
    addresses.into_iter().map(url).collect()
}

/// This host's addresses according to `/proc`, loopback first.
#[must_use]
pub fn local_addresses() -> Vec<IpAddr> {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    // Use `/proc/self/net`, because a hardened service sees only process entries in `/proc`.
    let v4 = local_v4(&read("/proc/self/net/fib_trie")).into_iter().map(IpAddr::V4);
    let v6 = local_v6(&read("/proc/self/net/if_inet6")).into_iter().map(IpAddr::V6);
    let mut all: Vec<IpAddr> = v4.chain(v6).collect();
    all.sort_by_key(|ip| !ip.is_loopback());
    all
}

/// Extracts the distinct local addresses from `fib_trie`.
fn local_v4(fib_trie: &str) -> BTreeSet<Ipv4Addr> {
    let mut found = BTreeSet::new();
    let mut leaf: Option<Ipv4Addr> = None;
    for line in fib_trie.lines().map(str::trim) {
        if let Some(address) = line.strip_prefix("|-- ") {
            leaf = address.parse().ok();
        } else if line.starts_with("/32 host LOCAL") {
            found.extend(leaf);
        }
    }
    found
}

/// Parses `if_inet6`, whose lines start with an address as 32 hexadecimal digits.
fn local_v6(if_inet6: &str) -> BTreeSet<Ipv6Addr> {
    let digits = if_inet6.lines().filter_map(|line| line.get(..32));
    digits.filter_map(|hex| u128::from_str_radix(hex, 16).ok()).map(Ipv6Addr::from_bits).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn pid_file_contains_only_the_pid_and_is_private() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pid");
        fs::write(&path, "a longer text than any number").unwrap();
        fs::remove_file(&path).unwrap();
        write_pid_file(&path).unwrap();
        write_pid_file(&path).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), std::process::id().to_string());
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn ports_file_is_named_by_program_and_pid_and_removed_on_drop() {
        let directory = tempfile::tempdir().unwrap();
        let ports = Ports { nats: vec!["nats://127.0.0.1:4222".into()], ..Ports::default() };
        let file = PortsFile::write(directory.path(), "ringmesh", &ports).unwrap();
        let path = directory.path().join(format!("ringmesh_{}.ports", std::process::id()));
        assert_eq!(file.path(), path);
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(text, r#"{"nats":["nats://127.0.0.1:4222"]}"#);
        drop(file);
        assert!(!path.exists());
    }

    #[test]
    fn write_errors_include_the_path() {
        let directory = tempfile::tempdir().unwrap();
        let nowhere = directory.path().join("no/such");
        let open = format!("open {}", nowhere.display());
        let missing = "no such file or directory";
        assert_eq!(write_pid_file(&nowhere), Err(format!("{open}: {missing}")));
        let path = nowhere.join(format!("x_{}.ports", std::process::id()));
        let message = PortsFile::write(&nowhere, "x", &Ports::default()).unwrap_err();
        let path = path.display();
        assert_eq!(message, format!("Error writing ports file ({path}): open {path}: {missing}"));
    }

    #[test]
    fn wildcard_expands_to_all_addresses_of_its_family() {
        let check = |listener: &str, url: &str, expected: bool| {
            let urls = listen_urls("nats", listener.parse().unwrap());
            assert_eq!(urls.iter().any(|u| u == url), expected, "{url} of {listener}: {urls:?}");
        };
        check("10.1.2.3:4222", "nats://10.1.2.3:4222", true);
        check("[::1]:4222", "nats://[::1]:4222", true);
        check("0.0.0.0:4222", "nats://127.0.0.1:4222", true);
        check("0.0.0.0:4222", "nats://[::1]:4222", false);
        check("[::]:4222", "nats://127.0.0.1:4222", true);
    }

    #[test]
    fn addresses_are_read_from_the_kernels_tables() {
        let trie = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 10.0.0.0\n        /24 link UNICAST\n     \
                    |-- 10.0.0.7\n        /32 host LOCAL\n     |-- 10.0.0.255\n        /32 link BROADCAST\n";
        assert_eq!(local_v4(trie), BTreeSet::from([Ipv4Addr::new(10, 0, 0, 7)]));
        let inet6 = "00000000000000000000000000000001 01 80 10 80       lo\nbad line\n";
        assert_eq!(local_v6(inet6), BTreeSet::from([Ipv6Addr::LOCALHOST]));
    }
}
