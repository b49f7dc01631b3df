//! The sending side of a TCP connection as the kernel sees it, and what limits it.

use std::time::Duration;

use crate::{Socket, socket};

/// The retransmission timeout doubles whenever it expires. This is the kernel's usual minimum after
/// one expiry.
const BACKED_OFF_MICROS_MIN: u32 = 400_000;

/// A sample of `TCP_INFO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TcpStats {
    /// The smoothed round-trip time.
    pub rtt: Duration,
    /// The shortest round-trip time of the last minutes, which excludes the time in queues.
    pub rtt_min: Duration,
    /// The peer's receive window in bytes; `None` before Linux 5.4.
    pub peer_window: Option<u32>,
    /// The maximum segment size in bytes.
    pub mss: u32,
    /// Bytes that were transmitted but not acknowledged.
    pub unacked_bytes: u32,
    /// Bytes in the send buffer that were not transmitted yet.
    pub unsent_bytes: u32,
    /// Whether the retransmission timer has been expiring without an acknowledgement for 200 to
    /// 800 ms, or longer. The first expiry on a [link](crate::link) can come after 10 ms, and says
    /// nothing about the peer: a delayed ACK takes 40 ms.
    pub is_timing_out: bool,
    /// The time since data last reached the peer: since the last transmission of data or the last
    /// acknowledgement, whichever is longer ago. `None` while the kernel retransmits into a closed
    /// window, because the peer then acknowledges without taking anything.
    pub since_delivery: Option<Duration>,
    /// Segments retransmitted since the connection was opened.
    pub retransmits: u32,
    /// The time with data in the send buffer since the connection was opened.
    pub busy: Duration,
    /// The part of `busy` that waited for the peer's receive window.
    pub window_limited: Duration,
    /// The part of `busy` in which the whole send buffer awaited acknowledgements.
    pub buffer_limited: Duration,
}

/// What limits a connection's throughput.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bottleneck {
    /// The peer does not read fast enough.
    Receiver,
    /// Bandwidth, latency or packet loss.
    Network,
}

impl TcpStats {
    /// Samples a kernel socket. `None` if it has been closed.
    pub(crate) fn of(socket: Socket) -> Option<Self> {
        let fd = socket.as_fd().ok()?;
        let (info, len) = socket::tcp_info(fd)?;
        let queued = u32::try_from(socket::queued_bytes(fd)).unwrap_or(u32::MAX);
        let has_window = len > std::mem::offset_of!(libc::tcp_info, tcpi_snd_wnd);
        let is_rejected = info.tcpi_retransmits > 0 && info.tcpi_snd_wnd == 0;
        let idle_millis = info.tcpi_last_data_sent.max(info.tcpi_last_ack_recv);
        Some(Self {
            rtt: Duration::from_micros(info.tcpi_rtt.into()),
            rtt_min: Duration::from_micros(info.tcpi_min_rtt.into()),
            peer_window: has_window.then_some(info.tcpi_snd_wnd),
            mss: info.tcpi_snd_mss,
            unacked_bytes: queued.saturating_sub(info.tcpi_notsent_bytes),
            unsent_bytes: info.tcpi_notsent_bytes,
            is_timing_out: info.tcpi_retransmits > 0 && info.tcpi_rto >= BACKED_OFF_MICROS_MIN,
            since_delivery: (!is_rejected).then(|| Duration::from_millis(idle_millis.into())),
            retransmits: info.tcpi_total_retrans,
            busy: Duration::from_micros(info.tcpi_busy_time),
            window_limited: Duration::from_micros(info.tcpi_rwnd_limited),
            buffer_limited: Duration::from_micros(info.tcpi_sndbuf_limited),
        })
    }

    /// The bottleneck, or `None` if nothing holds the socket back. The current state takes
    /// precedence over the connection's history.
    #[must_use]
    pub fn bottleneck(&self) -> Option<Bottleneck> {
        let is_window_below = |bytes| self.peer_window.is_some_and(|window| window < bytes);
        // A receive window without room for one segment means that the peer has stopped reading. A
        // larger window is the limit if the unacknowledged bytes leave no room in it for another
        // segment, but packet loss fills the window too, so timeouts are checked before that.
        if is_window_below(self.mss) {
            Some(Bottleneck::Receiver)
        } else if self.is_timing_out {
            Some(Bottleneck::Network)
        } else if is_window_below(self.unacked_bytes.saturating_add(self.mss))
            || self.window_limited > self.busy / 2
        {
            Some(Bottleneck::Receiver)
        } else if self.unsent_bytes > 0 || self.buffer_limited > self.busy / 2 {
            Some(Bottleneck::Network)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::{AsFd, OwnedFd};
    use std::time::Instant;

    use socket2::{SockFilter, SockRef};

    use super::Bottleneck::{Network, Receiver};
    use super::*;
    use crate::{OwnedSocket, link};

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the kernel's timer runs on real time")]
    fn a_short_stall_of_a_link_is_no_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut ours = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut peer, _) = listener.accept().unwrap();
        link::configure(ours.as_fd(), link::Unsent::Limited);
        // The timeout approaches the new floor with each round trip.
        for _ in 0..50 {
            ours.write_all(b"?").and_then(|()| peer.read_exact(&mut [0])).unwrap();
            peer.write_all(b"!").and_then(|()| ours.read_exact(&mut [0])).unwrap();
        }
        let drop_all = SockFilter::new(libc::BPF_RET.try_into().unwrap(), 0, 0, 0);
        if let Err(error) = SockRef::from(&peer).attach_filter(&[drop_all]) {
            return writeln!(std::io::stderr(), "\nSKIPPED a socket filter: {error}").unwrap();
        }
        let stalled_at = Instant::now();
        ours.write_all(b"?").unwrap();
        let ours = OwnedSocket::from(OwnedFd::from(ours));
        while !TcpStats::of(ours.id()).unwrap().is_timing_out {
            assert!(stalled_at.elapsed() < Duration::from_secs(60), "no timeout is reported");
            std::thread::sleep(Duration::from_millis(5));
        }
        // A busy machine can only lengthen this time.
        assert!(stalled_at.elapsed() >= Duration::from_millis(190));
        socket::close(ours);
    }

    #[test]
    fn the_bottleneck_follows_from_the_window_and_the_send_buffer() {
        let busy = Duration::from_secs(1);
        let open = TcpStats { peer_window: Some(100_000), mss: 1448, busy, ..TcpStats::default() };
        let backlog = TcpStats { unsent_bytes: 50_000, unacked_bytes: 14_480, ..open };
        for (stats, expected) in [
            (open, None),
            (backlog, Some(Network)),
            (TcpStats { buffer_limited: busy, ..open }, Some(Network)),
            (TcpStats { peer_window: Some(0), ..backlog }, Some(Receiver)),
            (TcpStats { peer_window: Some(0), is_timing_out: true, ..backlog }, Some(Receiver)),
            (TcpStats { unacked_bytes: 99_000, ..backlog }, Some(Receiver)),
            (TcpStats { unacked_bytes: 99_000, is_timing_out: true, ..backlog }, Some(Network)),
            (TcpStats { peer_window: None, window_limited: busy, ..backlog }, Some(Receiver)),
        ] {
            assert_eq!(stats.bottleneck(), expected, "{stats:?}");
        }
    }
}
