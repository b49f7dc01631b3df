//! A test harness that drives a ring and logs its completions.

use std::net::SocketAddr;
use std::time::Duration;

use ringmesh_ring::{
    Batch, Completion, EndReason, Errno, FileOutcome, Op, Outcome, OwnedSocket, RecvBuffer, Ring,
    Segment, SendMode, Socket, Token, ZeroCopy,
};

use super::{Peer, World};

/// A logged outcome, with received data copied out of its buffer.
#[derive(Debug)]
pub(crate) enum Seen {
    Accepted(Socket),
    AcceptEnded(Option<Errno>),
    Bytes(Vec<u8>),
    Ended(EndReason),
    Sent { batch: Batch, bytes: usize, error: Option<Errno>, zero_copy: ZeroCopy },
    Released { copied: bool },
    Detached(Socket),
    Connected(Socket),
    ConnectFailed(Errno),
    File(FileOutcome),
}

pub(crate) struct Harness<W: World> {
    pub(crate) world: W,
    pub(crate) log: Vec<(Token, Seen)>,
    /// All sockets that the ring has given out and that are open.
    sockets: Vec<OwnedSocket>,
    /// Receive buffers that a test holds on purpose.
    pub(crate) held: Vec<RecvBuffer>,
    pub(crate) holding: bool,
    /// The bytes of the zero-copy sends that await their release.
    unreleased_bytes: usize,
    done: Vec<Completion>,
    tokens: u32,
}

impl<W: World> Harness<W> {
    pub(crate) fn new(run: u64) -> Self {
        let log = Vec::new();
        let sockets = Vec::new();
        let held = Vec::new();
        let done = Vec::new();
        Self {
            world: W::new(run),
            log,
            sockets,
            held,
            holding: false,
            unreleased_bytes: 0,
            done,
            tokens: 0,
        }
    }

    /// A token that no operation has had.
    pub(crate) fn token(&mut self) -> Token {
        self.tokens += 1;
        Token::new(self.tokens, 0xab_cdef ^ self.tokens)
    }

    pub(crate) fn push(&mut self, op: Op) -> Token {
        let token = self.token();
        self.world.ring().push(token, op);
        token
    }

    pub(crate) fn turn(&mut self) {
        self.turn_for(Duration::from_millis(10));
        self.world.pass();
    }

    pub(crate) fn turn_for(&mut self, wait: Duration) {
        let mut done = std::mem::take(&mut self.done);
        self.world.ring().turn(wait, &mut done).unwrap();
        for Completion { token, outcome } in done.drain(..) {
            let seen = self.record(outcome);
            self.log.push((token, seen));
        }
        self.done = done;
    }

    fn record(&mut self, outcome: Outcome) -> Seen {
        match outcome {
            Outcome::Accepted { socket, .. } => Seen::Accepted(self.own(socket)),
            Outcome::AcceptEnded { error } => Seen::AcceptEnded(error),
            Outcome::Received { bytes } => {
                assert!(!bytes.is_empty(), "a receive of nothing");
                let copy = bytes.to_vec();
                if self.holding {
                    self.held.push(bytes);
                }
                Seen::Bytes(copy)
            }
            Outcome::ReceiveEnded { reason } => Seen::Ended(reason),
            Outcome::Sent { batch, bytes, error, zero_copy, .. } => {
                if zero_copy == ZeroCopy::Pending {
                    self.unreleased_bytes += bytes;
                }
                Seen::Sent { batch, bytes, error, zero_copy }
            }
            Outcome::Released { bytes, copied, .. } => {
                let left = self.unreleased_bytes.checked_sub(bytes);
                self.unreleased_bytes = left.expect("a release follows its send");
                Seen::Released { copied }
            }
            Outcome::Detached { socket } => Seen::Detached(self.own(socket)),
            Outcome::Connected { socket } => Seen::Connected(self.own(socket)),
            Outcome::ConnectFailed { error } => Seen::ConnectFailed(error),
            Outcome::File(outcome) => Seen::File(outcome),
        }
    }

    fn own(&mut self, socket: OwnedSocket) -> Socket {
        let id = socket.id();
        self.sockets.push(socket);
        id
    }

    /// Closes a socket that the ring has given out.
    #[track_caller]
    pub(crate) fn push_close(&mut self, socket: Socket) {
        let socket = self.disown(socket);
        self.push(Op::Close { socket });
    }

    /// Removes an idle socket from the ring.
    pub(crate) fn detach(&mut self, socket: Socket) {
        let owned = self.disown(socket);
        let token = self.push(Op::Detach { socket: owned });
        let is_it = |seen: &Seen| matches!(seen, Seen::Detached(id) if *id == socket).then_some(());
        self.until(|harness| harness.take(token, is_it));
    }

    #[track_caller]
    fn disown(&mut self, socket: Socket) -> OwnedSocket {
        let at =
            self.sockets.iter().position(|owned| owned.id() == socket).expect("an open socket");
        self.sockets.swap_remove(at)
    }

    /// Listens where the world's peers can dial.
    pub(crate) fn listen(&mut self) -> (Socket, SocketAddr) {
        let (listener, address) = self.world.listen();
        (self.own(listener), address)
    }

    /// Turns until `find` finds something.
    #[track_caller]
    pub(crate) fn until<T>(&mut self, mut find: impl FnMut(&mut Self) -> Option<T>) -> T {
        for _ in 0..TURNS_MAX {
            if let Some(found) = find(self) {
                return found;
            }
            self.turn();
        }
        panic!("it did not happen within {TURNS_MAX} turns; log: {:?}", self.log);
    }

    /// Removes the first logged completion of `token` that `pick` accepts.
    pub(crate) fn take<T>(&mut self, token: Token, pick: impl Fn(&Seen) -> Option<T>) -> Option<T> {
        let at = self.log.iter().position(|(of, seen)| *of == token && pick(seen).is_some())?;
        pick(&self.log.remove(at).1)
    }

    /// How many completions of `token` are in the log.
    pub(crate) fn count(&self, token: Token) -> usize {
        self.log.iter().filter(|(of, _)| *of == token).count()
    }

    /// All bytes logged for a receive, in order; the log keeps them.
    pub(crate) fn bytes(&self, token: Token) -> Vec<u8> {
        let chunks = self.log.iter().filter_map(|(of, seen)| match seen {
            Seen::Bytes(bytes) if *of == token => Some(bytes.as_slice()),
            _ => None,
        });
        chunks.collect::<Vec<_>>().concat()
    }

    /// Waits for a receive to end, and asserts that no completion follows.
    #[track_caller]
    pub(crate) fn end_of(&mut self, token: Token) -> EndReason {
        let reason = self.until(|harness| {
            harness.log.iter().find_map(|(of, seen)| match seen {
                Seen::Ended(reason) if *of == token => Some(*reason),
                _ => None,
            })
        });
        let last = self.log.iter().rfind(|(of, _)| *of == token);
        assert!(
            matches!(last, Some((_, Seen::Ended(_)))),
            "the end is not the last: {:?}",
            self.log
        );
        reason
    }

    /// Takes the end of a receive from the log, if it is there.
    pub(crate) fn take_end(&mut self, token: Token) -> Option<EndReason> {
        self.take(token, |seen| match seen {
            Seen::Ended(reason) => Some(*reason),
            _ => None,
        })
    }

    /// Waits for the end of a send.
    #[track_caller]
    pub(crate) fn sent(&mut self, token: Token) -> (Batch, usize, Option<Errno>) {
        self.until(|harness| harness.take_sent(token))
    }

    pub(crate) fn take_sent(&mut self, token: Token) -> Option<(Batch, usize, Option<Errno>)> {
        let at = self.log.iter().position(|(of, _)| *of == token)?;
        match self.log.remove(at).1 {
            Seen::Sent { batch, bytes, error, .. } => Some((batch, bytes, error)),
            other => panic!("a send ended as {other:?}"),
        }
    }

    /// Waits until the kernel refers to the memory of no send.
    #[track_caller]
    pub(crate) fn await_releases(&mut self) {
        self.until(|harness| (harness.unreleased_bytes == 0).then_some(()));
    }

    /// Sends all of a batch, in the given mode at first and then waiting, while the peer reads.
    #[track_caller]
    pub(crate) fn send_all(
        &mut self,
        socket: Socket,
        mut batch: Batch,
        mode: SendMode,
        peer: &mut W::Peer,
    ) -> Vec<u8> {
        let mut mode = mode;
        let mut output = Vec::new();
        let total = batch.remaining();
        while batch.remaining() > 0 {
            let token = self.push(Op::Send { socket, batch, mode });
            let (back, bytes, error) = self.until(|harness| {
                peer.read(&mut output);
                harness.take_sent(token)
            });
            assert_eq!(error, None);
            batch = back;
            batch.advance(bytes);
            mode = if mode == SendMode::Try { SendMode::Wait } else { mode };
        }
        self.until(|_| {
            peer.read(&mut output);
            (output.len() >= total).then_some(())
        });
        output
    }

    /// Sends until the socket takes no more, and returns how much it took.
    #[track_caller]
    pub(crate) fn fill(&mut self, socket: Socket) -> usize {
        let mut total = 0;
        let mut refusals = 0;
        // One empty write may be an injected fault, or acknowledgements may still free space, so
        // require several in a row.
        while refusals < 8 {
            let batch = megabytes(16);
            let token = self.push(Op::Send { socket, batch, mode: SendMode::Try });
            let (_, bytes, error) = self.sent(token);
            assert_eq!(error, None);
            refusals = if bytes == 0 { refusals + 1 } else { 0 };
            total += bytes;
            self.turn();
        }
        total
    }

    /// A connection: the peer, and the ring's socket.
    #[track_caller]
    pub(crate) fn connection(&mut self) -> (W::Peer, Socket) {
        let (listener, address) = self.listen();
        let accept = self.push(Op::Accept { listener });
        self.turn();
        let peer = self.world.dial(address);
        let socket = self.until(|harness| harness.take_accepted(accept));
        self.push_as(accept, Op::CancelReceive { socket: listener });
        let ended = self.until(|harness| harness.take(accept, accept_end));
        assert_eq!(ended, None);
        self.push_close(listener);
        (peer, socket)
    }

    pub(crate) fn push_as(&mut self, token: Token, op: Op) {
        self.world.ring().push(token, op);
    }

    pub(crate) fn take_accepted(&mut self, token: Token) -> Option<Socket> {
        self.take(token, |seen| match seen {
            Seen::Accepted(socket) => Some(*socket),
            _ => None,
        })
    }

    /// Writes everything, while the ring turns.
    #[track_caller]
    pub(crate) fn write_all(&mut self, peer: &mut W::Peer, mut bytes: &[u8]) {
        self.until(|_| {
            let count = peer.write(bytes);
            bytes = &bytes[count..];
            bytes.is_empty().then_some(())
        });
    }

    /// Waits until a receive has brought `count` bytes.
    #[track_caller]
    pub(crate) fn receive(&mut self, token: Token, count: usize) -> Vec<u8> {
        self.until(|harness| Some(harness.bytes(token)).filter(|bytes| bytes.len() >= count))
    }

    /// Shuts a socket down and closes it after its receive has ended.
    #[track_caller]
    pub(crate) fn close(&mut self, socket: Socket, receive: Option<Token>) {
        self.push(Op::Shutdown { socket, how: ringmesh_ring::Direction::Both });
        if let Some(receive) = receive {
            self.end_of(receive);
        }
        self.push_close(socket);
        self.turn();
    }
}

pub(crate) fn accept_end(seen: &Seen) -> Option<Option<Errno>> {
    match seen {
        Seen::AcceptEnded(error) => Some(*error),
        _ => None,
    }
}

/// Pseudo-random bytes, so that any reordering is detected.
pub(crate) fn pattern(count: usize) -> Vec<u8> {
    let mut state = 0x2545_f491_4f6c_dd1d_u64;
    (0..count)
        .map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state.to_le_bytes()[3]
        })
        .collect()
}

pub(crate) fn own(bytes: &[u8]) -> Batch {
    Batch::new(vec![Segment::Own(bytes.to_vec())])
}

/// A batch of `count` MiB that shares one 1 MiB block.
fn megabytes(count: usize) -> Batch {
    let block = std::sync::Arc::new(ringmesh_ring::Block::Heap(vec![0x5a; 1 << 20]));
    let segment = Segment::Shared { block, start: 0, end: 1 << 20 };
    Batch::new(vec![segment; count])
}

/// Enough for every test and for the most unlucky seed.
const TURNS_MAX: usize = 20_000;
