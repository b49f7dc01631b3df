//! The registered buffer pool, between network namespaces.
//!
//! The kernel copies on a veth pair and reports it, so each connection makes one zero-copy send.
//! An [`ImitatedClient`] shows what happens on a network card.

use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

use ringmesh_ring::PoolState;
use ringmesh_test_support::client::{await_interest, encode_pub};
use ringmesh_test_support::netns::{Namespace, Veth, available};
use ringmesh_test_support::{Broker, Client, Kind, TIMEOUT, eventually, skipped};
use serde_json::{Value, json};

use super::imitated_client::ImitatedClient;

const RINGMESH: Kind = Kind::Ringmesh { shards: 1 };
const ADDRESSES: [&str; 2] = ["10.96.0.1", "10.96.0.2"];
const PAYLOAD_LEN: usize = 200_000;

#[test]
fn clients_share_a_payload_in_the_fixed_buffer() {
    let Some(network) = Network::with_pool() else { return };
    let server = network.start(0, "");
    let mut subscribers = [(); 3].map(|()| subscriber(network.remote_client(&server)));
    assert_ne!(server.buffers()["state"], "registered");
    let mut publisher = server.client();
    publisher.publish("big", payload(0));
    for subscriber in &mut subscribers {
        assert!(subscriber.message().payload == payload(0));
    }
    server.await_empty_pool();
    let Some(buffers) = server.registered_buffers() else { return };
    let counts = ["zero_copy_sends", "fixed_buffer_sends", "copied_sends", "fallback_sends"];
    let [all, fixed, copied, fallback] = counts.map(|name| buffers[name].as_u64().unwrap());
    assert!(fixed >= 3 && fixed == all && copied > 0 && fallback == 0, "{buffers}");
}

#[test]
fn routes_send_from_the_fixed_buffer() {
    let Some(network) = Network::with_pool() else { return };
    // The namespaces are private, so the port is free.
    let config =
        format!("cluster {{ name: c, port: 6222, routes: [nats://{}:6222] }}", ADDRESSES[0]);
    let servers = [0, 1].map(|at| network.start(at, &config));
    for [from, to] in [[0, 1], [1, 0]] {
        let (mut publisher, mut subscriber) = (servers[from].client(), servers[to].client());
        let subject = format!("to.{to}");
        subscriber.subscribe(&subject);
        await_interest(&mut publisher, &mut subscriber);
        for number in 0..3 {
            publisher.publish(&subject, payload(number));
            assert!(subscriber.message().payload == payload(number));
        }
        servers[from].await_empty_pool();
        let Some(buffers) = servers[from].registered_buffers() else { return };
        assert!(buffers["fixed_buffer_sends"] != 0 && buffers["fallback_sends"] == 0, "{buffers}");
    }
}

#[test]
fn a_buffer_is_not_reused_before_its_notification() {
    let Some(network) = Network::with_pool().filter(Network::narrow_the_window) else { return };
    let server = network.start(0, "write_deadline: 1h");
    let mut stalled = subscriber(network.remote_client(&server));
    let (mut publisher, mut other) = (server.client(), server.client());
    other.subscribe("other");
    other.flush();
    publisher.publish("big", payload(0));
    // Each of these takes the lowest free address in the pool.
    for number in 1..5 {
        publisher.publish("other", payload(number));
        assert!(other.message().payload == payload(number));
    }
    let Some(buffers) = server.registered_buffers() else { return };
    assert!(buffers["fixed_buffer_sends"] == 1 && buffers["copied_sends"] == 0, "{buffers}");
    assert!(buffers["used"].as_u64().unwrap() > PAYLOAD_LEN as u64, "{buffers}");
    assert!(stalled.message().payload == payload(0));
    server.await_empty_pool();
}

#[test]
fn a_peer_that_never_reads_holds_its_buffer_only_until_it_is_closed() {
    let Some(network) = Network::with_pool().filter(Network::narrow_the_window) else { return };
    for is_closed in [true, false] {
        let mut server = network.start(0, "write_deadline: 100ms");
        let _stalled = subscriber(network.remote_client(&server));
        let mut publisher = server.client();
        publisher.publish("big", payload(0));
        eventually("a zero-copy send", || server.buffers()["zero_copy_sends"] != 0);
        if is_closed {
            // A client is slow only once its socket is full.
            (1..30).for_each(|number| publisher.publish("big", payload(number)));
            server.await_empty_pool();
        }
        assert!(server.broker.stop().success());
    }
}

#[test]
fn a_slow_reader_gets_its_unreleased_output_after_a_shutdown() {
    let Some(network) = Network::with_pool().filter(Network::narrow_the_window) else { return };
    let mut server = network.start(0, "write_deadline: 500ms");
    let mut stalled = subscriber(network.remote_client(&server));
    let mut publisher = server.client();
    (0..2).for_each(|number| publisher.publish("big", payload(number)));
    publisher.flush();
    assert_eq!(server.buffers()["zero_copy_sends"], 1);
    assert!(server.broker.stop().success());
    (0..2).for_each(|number| assert!(stalled.message().payload == payload(number)));
}

#[test]
fn sends_through_a_device_that_does_not_copy_never_wait_for_an_acknowledgement() {
    if !(available("a device that does not copy") && has_pool()) {
        return;
    }
    let space = Namespace::new();
    let Some(mut remote) = ImitatedClient::new(&space) else { return };
    let broker = space.enter(|| Broker::with_args(RINGMESH, "write_deadline: 1h", &ARGS));
    let server = Server { broker, space };
    remote.subscribe(server.broker.port, "big");
    let mut publisher = server.client();
    // The first send shows that the device does not copy, and then the sends overlap.
    for zero_copy_sends in [1, 4] {
        for len in [PAYLOAD_LEN, 10].repeat(3) {
            publisher.publish("big", &payload(0)[..len]);
            remote.await_transmitted(format!("MSG big 1 {len}\r\n\r\n").len() + len);
        }
        let Some(buffers) = server.registered_buffers() else { return };
        assert!(buffers["used"].as_u64().unwrap() > PAYLOAD_LEN as u64, "{buffers}");
        remote.acknowledge();
        server.await_empty_pool();
        let counts = ["zero_copy_sends", "fixed_buffer_sends", "copied_sends"];
        let buffers = server.buffers();
        let counts = counts.map(|name| buffers[name].as_u64().unwrap());
        assert_eq!(counts, [zero_copy_sends, zero_copy_sends, 0]);
    }
}

#[test]
fn payloads_are_intact_with_too_little_locked_memory() {
    let Some(network) = Network::with_pool() else { return };
    // Lowering the limit later has the same effect as another process that uses it up.
    for at_start in [1 << 20, 4 << 20] {
        let server = network.start_with_locked_bytes_max(RINGMESH, at_start);
        set_locked_bytes_max(server.broker.pid(), 512 << 10).unwrap();
        let mut subscribers = [(); 3].map(|()| subscriber(network.remote_client(&server)));
        let mut publisher = server.client();
        (0..5).for_each(|number| publisher.publish("big", payload(number)));
        for subscriber in &mut subscribers {
            (0..5).for_each(|number| assert!(subscriber.message().payload == payload(number)));
        }
        let buffers = server.buffers();
        assert_eq!(buffers["fixed_buffer_sends"], 0);
        // The backend is epoll if other processes have left no memory for the ring.
        if buffers["state"] != "unsupported" {
            assert_ne!(buffers["fallback_sends"], 0);
            let is_too_low = buffers["state"] == "memlock_too_low" && buffers["size"] == 0;
            assert!(if at_start == 1 << 20 { is_too_low } else { buffers["refusals"] != 0 });
        }
    }
}

#[test]
fn all_shards_use_the_backend_that_the_server_reports() {
    let Some(network) = Network::with_pool() else { return };
    let kind = Kind::Ringmesh { shards: 8 };
    // Where the kernel charges rings to the limit, as 6.18 does, these cover none, some and all.
    for bytes in [64 << 10, 512 << 10, 8 << 20] {
        let Server { broker, space } = &network.start_with_locked_bytes_max(kind, bytes);
        let files = std::fs::read_dir(format!("/proc/{}/fd", broker.pid())).unwrap().flatten();
        let files = files.filter_map(|file| file.path().read_link().ok());
        let rings = files.filter(|file| file.ends_with("anon_inode:[io_uring]")).count();
        assert!(rings == 8 || (rings == 0 && bytes < 8 << 20), "{rings} rings in {bytes} bytes");
        let io = if rings == 0 { "epoll" } else { "io_uring" };
        assert_eq!(space.enter(|| broker.monitor("/varz"))["io"], io);
        broker.await_log(&format!("Using {io} for sockets"));
        broker.await_log("Shards: 8, usable CPUs: ");

        let doctor = command_with_locked_bytes_max(kind, bytes).arg("--doctor").output().unwrap();
        let report = String::from_utf8(doctor.stdout).unwrap();
        assert_eq!(report.contains("so epoll serves"), io == "epoll", "{report}");
        assert!(!report.contains("Upgrade the kernel"), "{report}");
    }
}

#[test]
fn epoll_counts_no_zero_copy_sends() {
    let Some(network) = Network::with_pool() else { return };
    let server = network.start(0, "io: epoll");
    let mut subscriber = subscriber(network.remote_client(&server));
    let mut publisher = server.client();
    publisher.publish("big", payload(0));
    assert!(subscriber.message().payload == payload(0));
    subscriber.flush();
    for name in ["zero_copy_sends", "fallback_sends", "copied_sends"] {
        assert_eq!(server.buffers()[name], 0, "{name}");
    }
}

#[test]
fn loopback_traffic_does_not_use_the_pool() {
    let broker = Broker::new("");
    let (mut subscriber, mut publisher) = (subscriber(broker.client()), broker.client());
    // The start of the second message arrives with the first, and then waits for its end.
    let messages = [0, 1].map(|number| encode_pub("big", "", &payload(number))).concat();
    let (start, end) = messages.split_at(messages.len() - 1000);
    publisher.send(start);
    assert!(subscriber.message().payload == payload(0));
    let buffers = &broker.monitor("/varz")["registered_buffers"];
    assert!(buffers["used"] == 0 && buffers["state"] != "registered", "{buffers}");
    publisher.send(end);
    assert!(subscriber.message().payload == payload(1));
}

#[test]
fn the_wal_writes_large_blocks_from_the_fixed_buffer() {
    if !has_pool() {
        return;
    }
    let mut broker = Broker::new("jetstream { store_dir: {dir} }");
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({ "name": "S", "subjects": ["s"] }));
    // A message of 128 KiB or more bypasses the WAL.
    let text = data_encoding::HEXLOWER.encode(&payload(0)[..48_000]);
    assert_eq!(client.request("s", &text).json()["seq"], 1);
    let buffers = || broker.monitor("/varz")["registered_buffers"].clone();
    eventually("an empty pool", || buffers()["used"] == 0);
    if was_registered(&buffers()) {
        assert_ne!(buffers()["fixed_buffer_writes"], 0);
    }
    broker.restart();
    let stored = broker.client().js_ok("STREAM.MSG.GET.S", json!({ "seq": 1 }));
    assert!(stored["message"]["data"] == data_encoding::BASE64.encode(text.as_bytes()));
}

/// Two namespaces with the [`ADDRESSES`].
struct Network {
    spaces: [Arc<Namespace>; 2],
    _cable: Veth,
}

/// A server in a namespace.
struct Server {
    broker: Broker,
    space: Arc<Namespace>,
}

impl Network {
    /// `None` if this host has no namespaces or cannot register a pool.
    fn with_pool() -> Option<Self> {
        (available("registered buffers") && has_pool()).then(|| {
            let spaces = [Namespace::new(), Namespace::new()];
            let cable = Veth::new(&spaces[0], ADDRESSES[0], &spaces[1], ADDRESSES[1]);
            Self { spaces, _cable: cable }
        })
    }

    /// Lets the server's socket take a whole payload, and the client's only a small part of it.
    fn narrow_the_window(&self) -> bool {
        let settings = [("tcp_wmem", "4096 1048576 4194304"), ("tcp_rmem", "4096 32768 32768")];
        self.spaces.iter().zip(settings).all(|(space, (name, value))| {
            let written =
                space.enter(|| std::fs::write(format!("/proc/sys/net/ipv4/{name}"), value));
            written.inspect_err(|error| skipped(&format!("a stalled peer: {error}"))).is_ok()
        })
    }

    fn start(&self, at: usize, config: &str) -> Server {
        let space = Arc::clone(&self.spaces[at]);
        let broker = space.enter(|| Broker::with_args(RINGMESH, config, &ARGS));
        Server { broker, space }
    }

    fn start_with_locked_bytes_max(&self, kind: Kind, bytes: u64) -> Server {
        let mut command = command_with_locked_bytes_max(kind, bytes);
        command.args(ARGS).args(["-p", "-1"]);
        let space = Arc::clone(&self.spaces[0]);
        let mut broker = space.enter(|| Broker::spawn(kind, &mut command));
        broker.await_ready().unwrap();
        Server { broker, space }
    }

    /// A client in the second namespace, of a server in the first.
    fn remote_client(&self, server: &Server) -> Client {
        let address = (ADDRESSES[0], server.broker.port);
        let stream = self.spaces[1].enter(|| TcpStream::connect(address).unwrap());
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Client::login(stream, "")
    }
}

impl Server {
    /// A client on loopback.
    fn client(&self) -> Client {
        Client::login(
            self.space.enter(|| self.broker.dial(ringmesh_test_support::Listener::Client)),
            "",
        )
    }

    fn buffers(&self) -> Value {
        self.space.enter(|| self.broker.monitor("/varz"))["registered_buffers"].clone()
    }

    /// [`Self::buffers`], unless other processes have used up the locked memory.
    fn registered_buffers(&self) -> Option<Value> {
        Some(self.buffers()).filter(was_registered)
    }

    #[track_caller]
    fn await_empty_pool(&self) {
        eventually("an empty pool", || self.buffers()["used"] == 0);
    }
}

const ARGS: [&str; 4] = ["-a", "0.0.0.0", "-m", "-1"];

/// Whether this host can register a pool; reports a skip otherwise.
fn has_pool() -> bool {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Memlock).current;
    let is_enough = limit.is_none_or(|bytes| bytes >= 8 << 20);
    let state = ringmesh_ring::uring::probe_pool(256 << 10).unwrap_or_default();
    let has_pool = is_enough && state == PoolState::Registered;
    if !has_pool {
        skipped(&format!("registered buffers: {}, limit {limit:?}", state.as_str()));
    }
    has_pool
}

/// Reports a skip if the user's other processes, which share the limit, left too little of it.
fn was_registered(buffers: &Value) -> bool {
    let is_refused = buffers["refusals"] != 0 || buffers["state"] == "unsupported";
    if is_refused {
        skipped("registered buffers: the registration was refused");
    }
    !is_refused
}

/// A command for a server that is subject to the limit even as root.
fn command_with_locked_bytes_max(kind: Kind, bytes: u64) -> Command {
    const CAP_IPC_LOCK: libc::c_ulong = 14;
    let mut command = kind.command();
    let restrict = move || {
        // SAFETY: all arguments are integers. Without the privilege, there is nothing to drop.
        unsafe { libc::prctl(libc::PR_CAPBSET_DROP, CAP_IPC_LOCK, 0, 0, 0) };
        set_locked_bytes_max(0, bytes)
    };
    // SAFETY: the closure only makes system calls.
    unsafe { command.pre_exec(restrict) };
    command
}

/// Sets `RLIMIT_MEMLOCK` of a process; 0 is the caller.
fn set_locked_bytes_max(pid: u32, bytes: u64) -> std::io::Result<()> {
    let limit = libc::rlimit { rlim_cur: bytes, rlim_max: bytes };
    let (pid, old) = (pid.cast_signed(), std::ptr::null_mut());
    // SAFETY: the limit outlives the call, and the old one is not requested.
    let result = unsafe { libc::prlimit(pid, libc::RLIMIT_MEMLOCK, &raw const limit, old) };
    if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
}

fn subscriber(mut client: Client) -> Client {
    client.subscribe("big");
    client.flush();
    client
}

/// Bytes that differ by position and by `number`.
fn payload(number: u64) -> Vec<u8> {
    let mut bytes = vec![0; PAYLOAD_LEN];
    fastrand::Rng::with_seed(number).fill(&mut bytes);
    bytes
}
