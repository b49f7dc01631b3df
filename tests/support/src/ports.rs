//! Port reservations that survive a server restart.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::net::{
    AddressFamily, SocketFlags, SocketType, bind, getsockname, socket_with, sockopt,
};

/// A loopback port that the system chose and that no other process is given.
///
/// A bound, non-listening socket lets a server listen on the port but prevents its use as an
/// ephemeral port while the server is down.
pub struct Port {
    pub number: u16,
    _holder: OwnedFd,
}

impl Port {
    pub fn reserve() -> Self {
        let holder =
            socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)
                .unwrap();
        bind(&holder, &SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0)).unwrap();
        // Set after `bind`, or two reservations could get the same port.
        sockopt::set_socket_reuseaddr(&holder, true).unwrap();
        let address = SocketAddr::try_from(getsockname(&holder).unwrap()).unwrap();
        Self { number: address.port(), _holder: holder }
    }

    /// `host:port`, as configurations name it.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.number)
    }
}
