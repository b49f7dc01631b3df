//! TLS of one connection: bytes in, bytes out.
//!
//! [`Tls`] knows no socket. Bytes that arrive are [opened](Tls::open), bytes that shall leave are
//! [sealed](Tls::seal), and those that TLS itself has to send are [taken](Tls::take_wire). Invariant: the
//! buffers hold at most one record or one message of a handshake and, before the handshake is over, 64 KiB to
//! be sent; a connection between two records keeps no buffer.

pub mod names;
mod options;
#[cfg(test)]
pub(super) mod tests;
pub mod user;
mod verify;

use std::fmt;

use rustls::client::UnbufferedClientConnection;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, EncryptError, UnbufferedStatus};
use rustls::{AlertDescription, CertificateError, CommonState, InvalidMessage};
use rustls_pki_types::ServerName;

use crate::report::TlsReport;

pub use verify::is_pinned;

pub use options::{
    HandshakeFirst, TlsAcceptor, TlsConnector, TlsFileError, TlsOptions, TlsVersion, check_pair,
};

/// The most that is kept of what arrived and is not whole: the longest message of a handshake.
const INCOMING_MAX: usize = 64 << 10;
/// The most that waits for the end of the handshake.
const EARLY_MAX: usize = 64 << 10;
/// Plain bytes that a record holds, and the most that sealing adds to one.
pub(super) const RECORD_BYTES: usize = 16 << 10;
const RECORD_EXTRA: usize = 64;

/// One end of a TLS connection.
pub struct Tls {
    end: End,
    /// Bytes that arrived and are not whole.
    incoming: Vec<u8>,
    /// Bytes of TLS itself that wait to leave.
    outgoing: Vec<u8>,
    /// Plain bytes that wait for the end of the handshake.
    early: Vec<u8>,
    /// The peer has said its last word.
    peer_has_closed: bool,
    /// So have we.
    has_closed: bool,
    /// The peer has broken the protocol: no byte of it is looked at again.
    is_broken: bool,
}

/// A client certificate whose chain and proof of possession a TLS handshake has verified. Only
/// [`Tls::client_certificate`] creates one.
#[derive(Clone, Copy, Debug)]
pub struct VerifiedCertificate<'a>(&'a [u8]);

impl<'a> VerifiedCertificate<'a> {
    /// The end-entity certificate in DER.
    #[must_use]
    pub const fn der(self) -> &'a [u8] {
        self.0
    }
}

enum End {
    Accepting(Box<UnbufferedServerConnection>),
    Dialling(Box<UnbufferedClientConnection>),
}

/// The reason why a connection cannot go on. The bytes that [`Tls::take_wire`] gives then tell the peer.
#[derive(Clone, Debug, PartialEq)]
pub enum TlsError {
    /// A name that no certificate can be checked against.
    BadServerName {
        /// The name.
        name: String,
    },
    /// The bytes that arrived are not TLS.
    NotTls,
    /// The peer presented no certificate.
    NoCertificate,
    /// The peer's certificate is not one to trust.
    BadCertificate(CertificateError),
    /// The peer's certificate is trusted and not among the pinned ones.
    NotPinned,
    /// The peer refused, for this reason.
    Refused(AlertDescription),
    /// More had to be sent before the end of the handshake than is kept.
    TooMuchWaits,
    /// Anything else that ends a TLS connection.
    Broken(rustls::Error),
}

impl Tls {
    /// The accepting end.
    ///
    /// # Errors
    /// When the system has no randomness to offer.
    pub fn accept(acceptor: &TlsAcceptor) -> Result<Self, TlsError> {
        let connection = UnbufferedServerConnection::new(acceptor.config())?;
        Ok(Self::new(End::Accepting(Box::new(connection))))
    }

    /// The dialling end; the peer must show a certificate for this name or address.
    ///
    /// # Errors
    /// When the name is none.
    pub fn connect(connector: &TlsConnector, server_name: &str) -> Result<Self, TlsError> {
        let bad_name = |_| TlsError::BadServerName { name: server_name.to_owned() };
        let bare = server_name.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(bare.to_owned()).map_err(bad_name)?;
        let connection = UnbufferedClientConnection::new(connector.config(), name)?;
        let mut tls = Self::new(End::Dialling(Box::new(connection)));
        // It speaks first.
        tls.open(&mut Vec::new(), &[], &mut Vec::new())?;
        Ok(tls)
    }

    const fn new(end: End) -> Self {
        Self {
            end,
            incoming: Vec::new(),
            outgoing: Vec::new(),
            early: Vec::new(),
            peer_has_closed: false,
            has_closed: false,
            is_broken: false,
        }
    }

    fn state(&self) -> &CommonState {
        match &self.end {
            End::Accepting(connection) => connection,
            End::Dialling(connection) => connection,
        }
    }

    /// Whether the ends have not agreed yet. What is sealed meanwhile leaves when they have.
    #[must_use]
    pub fn is_handshaking(&self) -> bool {
        self.state().is_handshaking()
    }

    /// Whether the peer has said that nothing more will come.
    #[must_use]
    pub const fn peer_has_closed(&self) -> bool {
        self.peer_has_closed
    }

    /// Whether there are bytes for the peer that no one sealed: the handshake's, or an alert.
    #[must_use]
    pub const fn wants_write(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// The version and the cipher that the ends have agreed on, as clients' tools name them.
    #[must_use]
    pub fn agreed(&self) -> (&'static str, &'static str) {
        let state = self.state();
        let version = match state.protocol_version() {
            Some(rustls::ProtocolVersion::TLSv1_3) => "1.3",
            Some(rustls::ProtocolVersion::TLSv1_2) => "1.2",
            Some(_) | None => "",
        };
        let suite = state.negotiated_cipher_suite().and_then(|suite| suite.suite().as_str());
        (version, suite.map_or("", |name| names::common_name(name)))
    }

    /// A report for monitoring.
    #[must_use]
    pub fn report(&self) -> TlsReport {
        let (version, cipher_suite) = self.agreed();
        let certificates = self.peer_certificates().iter().map(verify::describe).collect();
        TlsReport { version, cipher_suite, certificates }
    }

    /// The certificates that the peer has shown, its own first, in DER.
    #[must_use]
    pub fn peer_certificates(&self) -> &[rustls_pki_types::CertificateDer<'static>] {
        self.state().peer_certificates().unwrap_or_default()
    }

    /// The certificate of an accepted peer, once the handshake is complete.
    #[must_use]
    pub fn client_certificate(&self) -> Option<VerifiedCertificate<'_>> {
        let is_verified = matches!(self.end, End::Accepting(_)) && !self.is_handshaking();
        self.peer_certificates().first().filter(|_| is_verified).map(|it| VerifiedCertificate(it))
    }

    /// Appends the bytes that are ready to leave.
    pub fn take_wire(&mut self, wire: &mut Vec<u8>) {
        wire.extend_from_slice(&self.outgoing);
        self.outgoing = Vec::new();
    }

    /// Decrypts what arrived and appends the plain bytes. `room` is memory that all connections use in
    /// turn.
    ///
    /// # Errors
    /// When the peer breaks the protocol or is not to be trusted.
    pub fn open(
        &mut self,
        room: &mut Vec<u8>,
        wire: &[u8],
        plain: &mut Vec<u8>,
    ) -> Result<(), TlsError> {
        if self.peer_has_closed || self.is_broken {
            // After the peer's farewell nothing more counts.
            return Ok(());
        }
        room.clear();
        room.extend_from_slice(&self.incoming);
        room.extend_from_slice(wire);
        self.incoming = Vec::new();
        let was_handshaking = self.is_handshaking();
        let opened = self.process(room, plain);
        let used = match opened {
            Ok(used) => used,
            Err(error) => {
                self.give_up();
                return Err(error.into());
            }
        };
        if room.len() - used > INCOMING_MAX {
            self.give_up();
            return Err(TlsError::NotTls);
        }
        self.incoming = room[used..].to_vec();
        if was_handshaking && !self.is_handshaking() && !self.early.is_empty() {
            let (early, mut sealed) = (std::mem::take(&mut self.early), Vec::new());
            self.seal(&early, &mut sealed)?;
            self.outgoing = sealed;
        }
        Ok(())
    }

    /// Takes the alert that tells the peer why, and nothing else: what is left of the peer's bytes is gone,
    /// and `rustls` may still hold places in them.
    fn give_up(&mut self) {
        self.is_broken = true;
        while self.state().wants_write() {
            let (outgoing, plain) = (&mut self.outgoing, &mut Vec::new());
            let taken = match &mut self.end {
                End::Accepting(it) => {
                    it.process_tls_records(&mut []).state.map(|state| step(state, outgoing, plain))
                }
                End::Dialling(it) => {
                    it.process_tls_records(&mut []).state.map(|state| step(state, outgoing, plain))
                }
            };
            if !matches!(taken, Ok(Step::Again)) {
                break;
            }
        }
    }

    /// Goes through what arrived as far as it is whole. Returns how many bytes were used.
    fn process(&mut self, wire: &mut [u8], plain: &mut Vec<u8>) -> Result<usize, rustls::Error> {
        let (mut used, outgoing) = (0, &mut self.outgoing);
        loop {
            let rest = &mut wire[used..];
            let (more, step) = match &mut self.end {
                End::Accepting(connection) => {
                    let UnbufferedStatus { discard, state, .. } =
                        connection.process_tls_records(rest);
                    (discard, step(state?, outgoing, plain))
                }
                End::Dialling(connection) => {
                    let UnbufferedStatus { discard, state, .. } =
                        connection.process_tls_records(rest);
                    (discard, step(state?, outgoing, plain))
                }
            };
            used += more;
            match step {
                Step::Again => {}
                Step::Closed => self.peer_has_closed = true,
                Step::Wait => return Ok(used),
            }
        }
    }

    /// Encrypts these bytes and appends the result, with everything else that was ready to leave.
    ///
    /// # Errors
    /// When too much waits for the end of the handshake, or the connection has sent as much as its keys
    /// are good for.
    pub fn seal(&mut self, plain: &[u8], wire: &mut Vec<u8>) -> Result<(), TlsError> {
        if self.is_broken {
            self.take_wire(wire);
            return Ok(());
        }
        if self.is_handshaking() {
            if self.early.len() + plain.len() > EARLY_MAX {
                return Err(TlsError::TooMuchWaits);
            }
            self.early.extend_from_slice(plain);
            self.take_wire(wire);
            return Ok(());
        }
        self.write(wire, &What::Plain(plain))
    }

    /// Says farewell: nothing is sealed after this.
    pub fn close(&mut self, wire: &mut Vec<u8>) {
        let is_silent = std::mem::replace(&mut self.has_closed, true) || self.is_broken;
        if !is_silent && !self.is_handshaking() {
            // A connection whose keys are worn out ends without a farewell.
            let _ = self.write(wire, &What::Farewell);
        }
        self.take_wire(wire);
    }

    /// Appends what is ready, and then what this leaves as.
    fn write(&mut self, wire: &mut Vec<u8>, what: &What<'_>) -> Result<(), TlsError> {
        self.take_wire(wire);
        let mut room = what.room();
        loop {
            let incoming = &mut self.incoming;
            let written = match &mut self.end {
                End::Accepting(it) => {
                    write(it.process_tls_records(incoming).state?, what, wire, room)?
                }
                End::Dialling(it) => {
                    write(it.process_tls_records(incoming).state?, what, wire, room)?
                }
            };
            match written {
                Written::Whole => return Ok(()),
                Written::Not { room: needed } => room = room.max(needed),
            }
        }
    }
}

/// Plain bytes to encrypt, or the farewell.
enum What<'a> {
    Plain(&'a [u8]),
    Farewell,
}

impl What<'_> {
    /// The most bytes that it leaves as.
    const fn room(&self) -> usize {
        let len = match self {
            Self::Plain(plain) => plain.len(),
            Self::Farewell => 0,
        };
        len + (len / RECORD_BYTES + 2) * RECORD_EXTRA
    }
}

enum Written {
    Whole,
    /// Something else came first, or there was too little room.
    Not {
        room: usize,
    },
}

fn write<Data>(
    state: ConnectionState<'_, '_, Data>,
    what: &What<'_>,
    wire: &mut Vec<u8>,
    room: usize,
) -> Result<Written, rustls::Error> {
    let ConnectionState::WriteTraffic(mut connection) = state else {
        return match step(state, wire, &mut Vec::new()) {
            Step::Again | Step::Closed => Ok(Written::Not { room }),
            Step::Wait => Err(rustls::Error::HandshakeNotComplete),
        };
    };
    let before = wire.len();
    wire.resize(before + room, 0);
    let written = match what {
        What::Plain(plain) => connection.encrypt(plain, &mut wire[before..]),
        What::Farewell => connection.queue_close_notify(&mut wire[before..]),
    };
    wire.truncate(before + written.as_ref().map_or(0, |written| *written));
    match written {
        Ok(_) => Ok(Written::Whole),
        Err(EncryptError::InsufficientSize(size)) => Ok(Written::Not { room: size.required_size }),
        Err(EncryptError::EncryptExhausted) => Err(rustls::Error::EncryptError),
    }
}

/// The next thing to do, after a state of the connection was seen to.
enum Step {
    Again,
    /// The peer has said farewell.
    Closed,
    /// For more to come, or to be sent.
    Wait,
}

fn step<Data>(
    state: ConnectionState<'_, '_, Data>,
    outgoing: &mut Vec<u8>,
    plain: &mut Vec<u8>,
) -> Step {
    match state {
        ConnectionState::ReadTraffic(mut records) => {
            while let Some(Ok(record)) = records.next_record() {
                plain.extend_from_slice(record.payload);
            }
            Step::Again
        }
        ConnectionState::EncodeTlsData(mut data) => {
            let (before, mut room) = (outgoing.len(), 0);
            while let Err(EncodeError::InsufficientSize(size)) = {
                outgoing.resize(before + room, 0);
                data.encode(&mut outgoing[before..])
            } {
                room = size.required_size;
            }
            Step::Again
        }
        ConnectionState::TransmitTlsData(data) => {
            data.done();
            Step::Again
        }
        ConnectionState::PeerClosed => Step::Closed,
        // Early data is never asked for.
        _ => Step::Wait,
    }
}

impl From<rustls::Error> for TlsError {
    fn from(error: rustls::Error) -> Self {
        match error {
            rustls::Error::InvalidMessage(
                InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion,
            ) => Self::NotTls,
            rustls::Error::NoCertificatesPresented => Self::NoCertificate,
            rustls::Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure) => {
                Self::NotPinned
            }
            rustls::Error::InvalidCertificate(error) => Self::BadCertificate(error),
            rustls::Error::AlertReceived(alert) => Self::Refused(alert),
            other => Self::Broken(other),
        }
    }
}

impl fmt::Display for TlsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BadServerName { name } => write!(f, "tls: {name:?} is no name of a server"),
            Self::NotTls => f.write_str("tls: first record does not look like a TLS handshake"),
            Self::NoCertificate => f.write_str("tls: client didn't provide a certificate"),
            Self::BadCertificate(error) => write!(f, "tls: bad certificate of the peer: {error}"),
            Self::NotPinned => f.write_str("tls: certificate not pinned"),
            Self::Refused(alert) => write!(f, "tls: refused by the peer: {alert:?}"),
            Self::TooMuchWaits => f.write_str("tls: too much waits for the handshake"),
            Self::Broken(error) => write!(f, "tls: {error}"),
        }
    }
}

impl std::error::Error for TlsError {}
