//! A TCP proxy that injects latency, backpressure and blackholing, and can record traffic.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use crate::netns::Namespace;

/// Chunks buffered per direction of a connection.
const IN_FLIGHT: usize = 64;

/// What happens to the traffic of one direction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    /// Forwarded.
    Pass,
    /// Not read, so that the sender's buffers fill.
    Stall,
    /// Read and discarded.
    Drop,
}

/// A direction of traffic.
#[derive(Clone, Copy)]
pub enum Direction {
    /// From the dialling side to the target.
    Out = 0,
    /// From the target back.
    Back = 1,
}

/// A running proxy. Dropping it closes its connections.
pub struct Relay {
    /// The listen address.
    pub address: SocketAddr,
    control: Arc<Control>,
}

struct Control {
    state: Mutex<RelayState>,
    changed: Condvar,
}

struct RelayState {
    target: Option<SocketAddr>,
    /// The namespace to dial the target from, if not the current one.
    dial_from: Option<Arc<Namespace>>,
    flows: [Flow; 2],
    /// One-way latency.
    delay: Duration,
    ended: bool,
    streams: Vec<TcpStream>,
    /// Connections accepted so far.
    connections: usize,
    /// Recorded bytes by connection and direction; `None` unless recording.
    recording: Option<BTreeMap<(usize, usize), Vec<u8>>>,
}

impl Default for Relay {
    fn default() -> Self {
        Self::new()
    }
}

impl Relay {
    /// A relay on loopback; connections wait until [`Self::forward_to`] names their target.
    pub fn new() -> Self {
        Self::listen(TcpListener::bind("127.0.0.1:0").unwrap(), None)
    }

    /// A relay that takes connections in one network and dials in another, as a router does.
    pub fn between(outer: &Namespace, address: &str, inner: &Arc<Namespace>) -> Self {
        let listener = outer.enter(|| TcpListener::bind((address, 0)).unwrap());
        Self::listen(listener, Some(Arc::clone(inner)))
    }

    fn listen(listener: TcpListener, dial_from: Option<Arc<Namespace>>) -> Self {
        let state = RelayState {
            target: None,
            dial_from,
            flows: [Flow::Pass; 2],
            delay: Duration::ZERO,
            ended: false,
            streams: Vec::new(),
            connections: 0,
            recording: None,
        };
        let address = listener.local_addr().unwrap();
        let control = Arc::new(Control { state: Mutex::new(state), changed: Condvar::new() });
        let accepting = Arc::clone(&control);
        listener.set_nonblocking(true).unwrap();
        std::thread::spawn(move || accepting.accept_all(&listener));
        Self { address, control }
    }

    /// Sets the target of pending and future connections.
    pub fn forward_to(&self, target: &str) {
        let target = target.parse().unwrap();
        self.control.change(|state| state.target = Some(target));
    }

    /// Adds this much round-trip latency.
    pub fn set_round_trip(&self, time: Duration) {
        self.control.change(|state| state.delay = time / 2);
    }

    /// Applies to existing and future connections.
    pub fn set_flow(&self, direction: Direction, flow: Flow) {
        self.control.change(|state| state.flows[direction as usize] = flow);
    }

    /// Closes all connections; new ones wait for the next [`Self::forward_to`].
    pub fn cut(&self) {
        self.control.change(|state| {
            state.target = None;
            for stream in state.streams.drain(..) {
                let _ = stream.shutdown(Shutdown::Both);
            }
        });
    }

    /// Resets all connections, which loses what is on its way. New ones are forwarded.
    pub fn reset(&self) {
        self.control.change(|state| state.streams.drain(..).for_each(|stream| reset(&stream)));
    }

    /// Starts recording.
    pub fn record(&self) {
        self.control.change(|state| state.recording = Some(BTreeMap::new()));
    }

    /// The recorded lines of one direction.
    pub fn lines(&self, direction: Direction) -> Vec<String> {
        let state = self.control.state.lock().unwrap();
        let received =
            state.recording.iter().flatten().filter(|((_, of), _)| *of == direction as usize);
        let lines = received.flat_map(|(_, bytes)| bytes.split(|byte| *byte == b'\n'));
        lines.map(|line| String::from_utf8_lossy(line).trim_end().to_owned()).collect()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.control.change(|state| {
            state.ended = true;
            for stream in state.streams.drain(..) {
                let _ = stream.shutdown(Shutdown::Both);
            }
        });
    }
}

impl Control {
    fn change(&self, change: impl FnOnce(&mut RelayState)) {
        change(&mut self.state.lock().unwrap());
        self.changed.notify_all();
    }

    fn accept_all(self: Arc<Self>, listener: &TcpListener) {
        while !self.state.lock().unwrap().ended {
            match listener.accept() {
                Ok((dialler, _)) => {
                    let control = Arc::clone(&self);
                    std::thread::spawn(move || control.join(dialler));
                }
                Err(_) => std::thread::park_timeout(Duration::from_millis(1)),
            }
        }
    }

    /// Connects to the target and forwards in both directions.
    fn join(self: Arc<Self>, dialler: TcpStream) {
        dialler.set_nonblocking(false).unwrap();
        let state = self.state.lock().unwrap();
        let unknown = |state: &mut RelayState| state.target.is_none() && !state.ended;
        let state = self.changed.wait_while(state, unknown).unwrap();
        let (target, dial_from) = (state.target, state.dial_from.clone());
        drop(state);
        let mut number = 0;
        self.change(|state| {
            number = state.connections;
            state.connections += 1;
        });
        let dial = || TcpStream::connect(target?).ok();
        let Some(target) = dial_from.map_or_else(dial, |space| space.enter(dial)) else { return };
        for stream in [&dialler, &target] {
            stream.set_nodelay(true).unwrap();
            self.change(|state| state.streams.push(stream.try_clone().unwrap()));
        }
        let back = (target.try_clone().unwrap(), dialler.try_clone().unwrap());
        for (direction, (from, to)) in
            [(Direction::Out, (dialler, target)), (Direction::Back, back)]
        {
            let (queue, sent) = sync_channel(IN_FLIGHT);
            let control = Arc::clone(&self);
            std::thread::spawn(move || control.read_loop((number, direction), from, &queue));
            std::thread::spawn(move || write_loop(&sent, to));
        }
    }

    fn read_loop(
        &self,
        (number, direction): (usize, Direction),
        mut from: TcpStream,
        queue: &SyncSender<(Instant, Vec<u8>)>,
    ) {
        loop {
            let mut chunk = vec![0; 65_536];
            let read = from.read(&mut chunk).unwrap_or(0);
            chunk.truncate(read);
            let state = self.state.lock().unwrap();
            let stalled = |state: &mut RelayState| {
                state.flows[direction as usize] == Flow::Stall && !state.ended
            };
            let mut state = self.changed.wait_while(state, stalled).unwrap();
            if read > 0
                && let Some(recording) = &mut state.recording
            {
                recording
                    .entry((number, direction as usize))
                    .or_default()
                    .extend_from_slice(&chunk);
            }
            let (flow, delay, ended) = (state.flows[direction as usize], state.delay, state.ended);
            drop(state);
            if ended || read == 0 {
                return;
            }
            #[expect(clippy::disallowed_methods, reason = "a delay of real connections")]
            let due = Instant::now() + delay;
            if flow == Flow::Pass && queue.send((due, chunk)).is_err() {
                return;
            }
        }
    }
}

/// Resets a connection, even while other threads use it.
pub fn reset(stream: &TcpStream) {
    // This fails if the other end was faster.
    let _ = rustix::net::connect_unspec(stream);
}

/// Writes each chunk when it is due, and closes the socket when the queue ends.
fn write_loop(queue: &Receiver<(Instant, Vec<u8>)>, mut to: TcpStream) {
    while let Ok((due, chunk)) = queue.recv() {
        #[expect(clippy::disallowed_methods, reason = "a delay of real connections")]
        while let Some(early) = due.checked_duration_since(Instant::now()).filter(|d| !d.is_zero())
        {
            std::thread::park_timeout(early);
        }
        if to.write_all(&chunk).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}
