//! A subscriber behind a device that does not copy, like a network card.
//!
//! Loopback, veth and TUN devices copy every zero-copy send. A bridge without ports does not: it
//! frees each packet unread. So this client writes its own TCP segments to a TUN device, and once
//! it has subscribed, the server's packets are routed to such a bridge. The client never sees them,
//! and the test decides when they are acknowledged.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_test_support::netns::Namespace;
use ringmesh_test_support::{eventually, skipped};

const SERVER: [u8; 4] = [10, 9, 0, 1];
const CLIENT: [u8; 4] = [10, 9, 0, 2];
const CLIENT_PORT: u16 = 5555;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
/// A maximum segment size of 1,448 bytes, and a window scale of 10.
const SYN_OPTIONS: [u8; 8] = [2, 4, 5, 0xa8, 1, 3, 3, 10];

pub(super) struct ImitatedClient {
    space: Arc<Namespace>,
    tun: File,
    server_port: u16,
    /// The sequence number of the client's next byte.
    sequence: u32,
    /// The sequence number of the server's first byte.
    first: u32,
    /// The bytes that the server has transmitted.
    transmitted: usize,
}

impl ImitatedClient {
    /// Creates the devices in `space`. Reports a skip if the host has no TUN devices.
    pub(super) fn new(space: &Arc<Namespace>) -> Option<Self> {
        let tun = space.enter(open_tun);
        let tun = tun.inspect_err(|error| skipped(&format!("a TUN device: {error}"))).ok()?;
        for line in [
            "address add 10.9.0.1/24 dev tun0",
            "link set tun0 up",
            "link add sink type bridge",
            "link set sink up",
            "neighbour add 10.9.0.2 lladdr 02:00:00:00:00:02 dev sink",
            // The server transmits without acknowledgements, and takes long to retransmit.
            "route add 10.9.0.2 dev tun0 initcwnd 2000 congctl reno rto_min 100s",
        ] {
            space.ip(line).unwrap();
        }
        for (name, value) in [
            ("conf/all/rp_filter", "0"),
            ("conf/tun0/rp_filter", "0"),
            ("tcp_slow_start_after_idle", "0"),
            ("tcp_wmem", "4096 4194304 4194304"),
        ] {
            space.set_sysctl(name, value);
        }
        let space = Arc::clone(space);
        Some(Self { space, tun, server_port: 0, sequence: 0, first: 0, transmitted: 0 })
    }

    /// Makes a TCP handshake, in which the server measures at least `round_trip`.
    pub(super) fn connect(&mut self, port: u16, round_trip: Duration) {
        self.server_port = port;
        self.write(SYN, &SYN_OPTIONS, b"");
        self.first = self.read().0.wrapping_add(1);
        self.sequence = 1;
        #[expect(clippy::disallowed_methods, reason = "the delay imitates a distance")]
        std::thread::sleep(round_trip);
        self.write(ACK, &[], b"");
    }

    /// Waits until the server sends data, such as its INFO.
    pub(super) fn await_data(&mut self) {
        while self.read().1.is_empty() {}
    }

    /// Connects and subscribes with the id 1. Later packets of the server go to the bridge.
    pub(super) fn subscribe(&mut self, port: u16, subject: &str) {
        self.connect(port, Duration::ZERO);
        let login = format!("CONNECT {{\"verbose\":false}}\r\nSUB {subject} 1\r\n");
        self.write(ACK, &[], login.as_bytes());
        // The server takes the shortest of these round trips for the distance, so the client is
        // near even if the machine is busy.
        for _ in 0..100 {
            self.write(ACK, &[], b"PING\r\n");
            let mut received = Vec::new();
            while !received.windows(4).any(|word| word == b"PONG") {
                let (sequence, data) = self.read();
                if sequence == self.acknowledgement() && !data.is_empty() {
                    self.transmitted += data.len();
                    self.acknowledge();
                    received.extend(data);
                }
            }
        }
        self.space.ip("route replace 10.9.0.2 dev sink rto_min 100s").unwrap();
        // Until it next sends, the server's socket keeps the deleted route, whose MTU falls to 68.
        // A large message would be cut into so many segments that they fill the congestion window.
        self.write(ACK, &[], b"PING\r\n");
        self.await_transmitted("PONG\r\n".len());
        self.acknowledge();
    }

    /// Waits until the server has transmitted another `bytes`.
    #[track_caller]
    pub(super) fn await_transmitted(&mut self, bytes: usize) {
        self.transmitted += bytes;
        eventually("the server transmits", || self.transmitted_by_socket() >= self.transmitted);
    }

    /// Acknowledges what the server has transmitted.
    pub(super) fn acknowledge(&mut self) {
        self.write(ACK, &[], b"");
    }

    fn transmitted_by_socket(&self) -> usize {
        let line = ["-N", self.space.name(), "-tin", "dst", "10.9.0.2"];
        let output = String::from_utf8(Command::new("ss").args(line).output().unwrap().stdout);
        let output = output.unwrap();
        let field = |name: &str| {
            let value = output.split_whitespace().find_map(|word| word.strip_prefix(name));
            value.map_or(0, |value| value.parse::<usize>().unwrap())
        };
        field("bytes_sent:") - field("bytes_retrans:")
    }

    fn acknowledgement(&self) -> u32 {
        self.first.wrapping_add(self.transmitted.try_into().unwrap())
    }

    /// The sequence number and the data of the server's next segment.
    fn read(&mut self) -> (u32, Vec<u8>) {
        let mut packet = [0; 2000];
        loop {
            let len = self.tun.read(&mut packet).unwrap();
            // The host also sends IPv6 packets to a new device.
            if packet[0] == 0x45 {
                let segment = &packet[20..len];
                let sequence = u32::from_be_bytes(segment[4..8].try_into().unwrap());
                return (sequence, segment[usize::from(segment[12] >> 4) * 4..].to_vec());
            }
        }
    }

    fn write(&mut self, flags: u8, options: &[u8], data: &[u8]) {
        let words = u8::try_from(5 + options.len() / 4).unwrap();
        let mut segment = [
            &CLIENT_PORT.to_be_bytes()[..],
            &self.server_port.to_be_bytes(),
            &self.sequence.to_be_bytes(),
            &self.acknowledgement().to_be_bytes(),
            &[words << 4, flags, 0xff, 0xff, 0, 0, 0, 0],
            options,
            data,
        ]
        .concat();
        let len = u16::try_from(segment.len()).unwrap();
        let summed = [&CLIENT[..], &SERVER, &[0, 6], &len.to_be_bytes(), &segment].concat();
        segment[16..18].copy_from_slice(&checksum(&summed));
        let [high, low] = (20 + len).to_be_bytes();
        let mut header =
            [&[0x45, 0, high, low, 0, 0, 0, 0, 64, 6, 0, 0][..], &CLIENT, &SERVER].concat();
        let sum = checksum(&header);
        header[10..12].copy_from_slice(&sum);
        self.tun.write_all(&[header, segment].concat()).unwrap();
        self.sequence += u32::try_from(data.len()).unwrap();
    }
}

/// Creates the device `tun0`, which exchanges bare IP packets.
fn open_tun() -> std::io::Result<File> {
    let file = File::options().read(true).write(true).open("/dev/net/tun")?;
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..4].copy_from_slice(b"tun0");
    let flags = u16::try_from(libc::IFF_TUN | libc::IFF_NO_PI).unwrap();
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the request has the size of the structure that the kernel reads and writes.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    if result == 0 { Ok(file) } else { Err(std::io::Error::last_os_error()) }
}

/// The Internet checksum of RFC 1071.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let word = |pair: &[u8]| u32::from(pair[0]) << 8 | u32::from(pair.get(1).copied().unwrap_or(0));
    let sum = bytes.chunks(2).map(word).sum::<u32>() % 0xffff;
    u16::try_from(0xffff - sum).unwrap().to_be_bytes()
}
