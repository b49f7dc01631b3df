//! The PROXY protocol, versions 1 and 2: an optional header with the client's real address.
//!
//! A load balancer sends the header before the client's first byte, for example
//! `PROXY TCP4 192.0.2.1 10.0.0.5 51234 4222`. We then report 192.0.2.1 as the client's address. A
//! connection that starts with anything else has no header, and its input is read as usual. At most
//! one header is buffered per connection.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ppp::{v1, v2};
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::Disconnect;

use crate::drivers::Handshaker;

/// The buffered input of connections whose header is incomplete.
#[derive(Default)]
pub(crate) struct Proxied(BTreeMap<ConnSlot, Vec<u8>>);

/// The signature of a version 1 header.
const TEXT: &[u8] = b"PROXY ";
/// The maximum length of a version 1 header, including CRLF.
const TEXT_MAX: usize = 107;
/// Bytes that decide whether there is a header.
const DECISIVE: usize = TEXT.len();
/// The length of the fixed part of a version 2 header.
const FIXED: usize = 16;
/// The maximum length of a version 2 header: enough for addresses and a few TLVs.
const BINARY_MAX: usize = 4096;

/// The result of parsing the first bytes.
#[derive(Debug, PartialEq, Eq)]
enum Found {
    /// More bytes are needed.
    Part,
    /// There is no header.
    Nothing,
    /// The header's length, and the source address if it has one.
    Header(usize, Option<SocketAddr>),
}

/// Why a header is rejected. The messages are nats-server's.
#[derive(Debug, thiserror::Error)]
enum HeaderError {
    #[error("invalid PROXY protocol header: {0}")]
    Malformed(String),
    #[error("invalid source port")]
    SourcePort,
    #[error("invalid dest port")]
    DestinationPort,
    #[error("unknown PROXY protocol command: 0x{0:02x}")]
    Command(u8),
    #[error("unsupported PROXY protocol feature: unsupported address family 0x{0:02x}")]
    AddressFamily(u8),
    #[error("unsupported PROXY protocol feature: only STREAM protocol supported")]
    NotStream,
}

impl Proxied {
    /// Expects an optional header on a new connection.
    pub(crate) fn await_header(&mut self, slot: ConnSlot) {
        self.0.insert(slot, Vec::new());
    }

    /// Whether the next bytes of a client may belong to a header.
    pub(crate) fn awaits(&self, slot: ConnSlot) -> bool {
        !self.0.is_empty() && self.0.contains_key(&slot)
    }

    /// Drops the state of a closed connection.
    pub(crate) fn remove(&mut self, slot: ConnSlot) {
        self.0.remove(&slot);
    }
}

impl Handshaker<'_> {
    /// Consumes the header. Returns the remaining input, or `None` if the header is incomplete or
    /// invalid.
    pub(crate) fn read_proxy_header(&mut self, slot: ConnSlot, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut all = self.logins.proxied.0.remove(&slot)?;
        all.extend_from_slice(bytes);
        match find(&all) {
            Ok(Found::Part) => {
                self.logins.proxied.0.insert(slot, all);
                None
            }
            Ok(Found::Nothing) => Some(all),
            Ok(Found::Header(length, address)) => {
                if let (Some(address), Some(client)) = (address, self.conns.sessions.get_mut(slot))
                {
                    client.peer = address;
                }
                Some(all.split_off(length))
            }
            Err(why) => {
                if let Some(client) = self.conns.sessions.get(slot) {
                    tracing::warn!(
                        "Error reading PROXY protocol header from {}: {why}",
                        client.peer
                    );
                }
                let reason = CloseReason::ProtocolViolation;
                self.closer().close(slot, Disconnect { reason, error: None });
                None
            }
        }
    }
}

/// Parses an optional header at the start of `bytes`.
fn find(bytes: &[u8]) -> Result<Found, HeaderError> {
    let decisive = &bytes[..bytes.len().min(DECISIVE)];
    if TEXT.starts_with(decisive) || v2::PROTOCOL_PREFIX.starts_with(decisive) {
        match bytes.len() {
            ..DECISIVE => Ok(Found::Part),
            _ if decisive == TEXT => parse_v1(bytes),
            _ => parse_v2(bytes),
        }
    } else {
        Ok(Found::Nothing)
    }
}

fn parse_v1(bytes: &[u8]) -> Result<Found, HeaderError> {
    let line = &bytes[..bytes.len().min(TEXT_MAX)];
    let Some(end) = memchr::memchr(b'\n', line) else {
        let is_too_long = line.len() == TEXT_MAX;
        return if is_too_long { Err(invalid("v1 line too long")) } else { Ok(Found::Part) };
    };
    let header = v1::Header::try_from(&bytes[..=end]).map_err(|error| match error {
        v1::BinaryParseError::Parse(error) => v1_error(&error, line),
        v1::BinaryParseError::InvalidUtf8(_) => invalid("invalid v1 format"),
    })?;
    let address = match header.addresses {
        v1::Addresses::Tcp4(addresses) => {
            Some((addresses.source_address, addresses.source_port).into())
        }
        v1::Addresses::Tcp6(addresses) => {
            Some((addresses.source_address, addresses.source_port).into())
        }
        v1::Addresses::Unknown => None,
    };
    Ok(Found::Header(end + 1, address))
}

fn v1_error(error: &v1::ParseError, line: &[u8]) -> HeaderError {
    use v1::ParseError as E;
    let mut words = line.split(|byte| *byte == b' ').skip(1).map(String::from_utf8_lossy);
    let protocol = words.next().unwrap_or_default();
    match error {
        E::InvalidProtocol => invalid(&format!("invalid protocol {protocol}")),
        E::InvalidSourceAddress(_) | E::InvalidDestinationAddress(_) => {
            match (&*protocol, words.next().and_then(|word| word.parse().ok())) {
                ("TCP4", Some(std::net::IpAddr::V6(_))) => invalid("TCP4 with IPv6 address"),
                ("TCP6", Some(std::net::IpAddr::V4(_))) => invalid("TCP6 with IPv4 address"),
                _ => invalid("invalid address"),
            }
        }
        E::InvalidSourcePort(_) => HeaderError::SourcePort,
        E::InvalidDestinationPort(_) => HeaderError::DestinationPort,
        _ => invalid("invalid v1 format"),
    }
}

fn parse_v2(bytes: &[u8]) -> Result<Found, HeaderError> {
    let Some(fixed) = bytes.get(..FIXED) else { return Ok(Found::Part) };
    // After the 12-byte signature come the version and command (byte 12), the address family and
    // protocol (byte 13), and the length of the rest (bytes 14 and 15).
    let length = FIXED + usize::from(u16::from_be_bytes([fixed[14], fixed[15]]));
    if length > BINARY_MAX {
        return Err(invalid("v2 header too long"));
    }
    let Some(header) = bytes.get(..length) else { return Ok(Found::Part) };
    let header = v2::Header::try_from(header).map_err(|error| match error {
        v2::ParseError::Version(_) => {
            invalid(&format!("invalid version 0x{:02x}", fixed[12] & 0xf0))
        }
        v2::ParseError::Command(_) => HeaderError::Command(fixed[12] & 0xf),
        v2::ParseError::AddressFamily(_) => HeaderError::AddressFamily(fixed[13] & 0xf0),
        error => invalid(&error.to_string()),
    })?;
    // The proxy has made this connection for itself, as for a health check, so there is no client.
    if header.command == v2::Command::Local {
        return Ok(Found::Header(length, None));
    }
    if header.protocol != v2::Protocol::Stream {
        return Err(HeaderError::NotStream);
    }
    match header.addresses {
        v2::Addresses::IPv4(addresses) => Ok(Found::Header(
            length,
            Some((addresses.source_address, addresses.source_port).into()),
        )),
        v2::Addresses::IPv6(addresses) => Ok(Found::Header(
            length,
            Some((addresses.source_address, addresses.source_port).into()),
        )),
        v2::Addresses::Unspecified | v2::Addresses::Unix(_) => {
            Err(HeaderError::AddressFamily(fixed[13] & 0xf0))
        }
    }
}

fn invalid(why: &str) -> HeaderError {
    HeaderError::Malformed(why.to_owned())
}
