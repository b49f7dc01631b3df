//! The sending side of a TCP connection as the kernel sees it, and what limits it.

use std::time::Duration;

use crate::{Socket, socket};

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
    /// Whether the retransmission timer has expired since the last acknowledgement.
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
            is_timing_out: info.tcpi_retransmits > 0,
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
    use super::Bottleneck::{Network, Receiver};
    use super::*;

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
