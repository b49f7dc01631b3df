//! Reads a stream through a snapshot, and creates a stream through a restore.
//!
//! Both transfer a backup, the *archive*, in S2-compressed chunks that the receiver acknowledges.
//! The archive holds the stream's state, then its consumers, then its messages. A server gives up
//! on a transfer after five seconds without a chunk or an acknowledgement.
//!
//! One side may be much slower than the other. Neither transfer may end while it waits for the
//! other, so a snapshot that nobody reads still acknowledges a chunk now and then, and a restore
//! without data sends padding.

use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ringmesh_base::backup::{MAGIC, Record};
use ringmesh_transport::Level;
use ringmesh_transport::s2::{Decoder, Encoder, IDENTIFIER, Progress};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::api::{POLL_INTERVAL, RESPONSE_TIMEOUT, System};
use crate::archive::{self, Entry};
use crate::budget::Share;
use crate::client::{Client, Subscriber};
use crate::consumers::Consumer;
use crate::error::{Error, Kind, Result};
use crate::info::{Config, StreamState};
use crate::message::Message;
use crate::wire::Delivery;

/// Bytes per chunk, unless `max_payload` is lower.
const CHUNK: usize = 64 << 10;
/// The most unacknowledged chunks of one restore.
const WINDOW: usize = 64;
/// The chunks of a snapshot that are acknowledged before they are read.
const READ_AHEAD: usize = 4;
/// The longest that a transfer waits before it shows the server that it goes on.
const IDLE_MAX: Duration = Duration::from_secs(1);
/// An S2 frame that decoders skip.
const PADDING: [u8; 5] = [0xfe, 1, 0, 0, 0];
const NAME_IN_USE: u16 = 10130;
const RESTORE_FAILED: u16 = 10062;

/// A snapshot that is being received. Dropping it ends the transfer.
pub(crate) struct Snapshot<'a> {
    /// The state when the snapshot began. Messages that are removed later may be missing.
    pub(crate) state: StreamState,
    pub(crate) consumers: Vec<Consumer>,
    download: Download<'a>,
}

impl<'a> Snapshot<'a> {
    /// Starts a snapshot, and reads it up to the first message. Without a `share` of the budget,
    /// its window is very small.
    pub(crate) async fn open(
        system: &'a System,
        name: &str,
        with_consumers: bool,
        share: Option<Share>,
    ) -> Result<Self> {
        let mut download = Download::open(system, name, with_consumers, share).await?;
        // Before 2.15, nats-server's snapshots are copies of its files, which begin differently.
        if download.take(MAGIC.len()).await? != MAGIC {
            let role = system.role;
            return Err(Error::failed(format!("{role}: upgrade all servers to 2.15 first")));
        }
        let Entry::State(state) = download.entry().await? else { return Err(out_of_order()) };
        let mut consumers = Vec::new();
        for _ in 0..state.consumer_count {
            let Entry::Consumer(consumer) = download.entry().await? else {
                return Err(out_of_order());
            };
            consumers.push(*consumer);
        }
        Ok(Self { state, consumers, download })
    }

    /// The next message, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Message>> {
        match self.download.entry().await? {
            Entry::Message(message) => Ok(Some(message)),
            Entry::End => Ok(None),
            Entry::State(_) | Entry::Consumer(_) => Err(out_of_order()),
        }
    }
}

/// The uncompressed bytes of a snapshot in any format.
pub(crate) struct Download<'a> {
    system: &'a System,
    chunks: mpsc::UnboundedReceiver<Result<Delivery>>,
    /// Has a permit for each chunk that may be acknowledged at once.
    room: Rc<Semaphore>,
    /// Runs [`acknowledge`].
    task: JoinHandle<()>,
    _share: Option<Share>,
    decoder: Decoder,
    /// The decoder has more output without further input.
    is_paused: bool,
    uncompressed: Vec<u8>,
    /// The bytes of `uncompressed` that have been parsed.
    used: usize,
}

impl<'a> Download<'a> {
    pub(crate) async fn open(
        system: &'a System,
        name: &str,
        with_consumers: bool,
        share: Option<Share>,
    ) -> Result<Self> {
        let (inbox, subscriber) = system.inbox()?;
        let mut request = json!({"deliver_subject": inbox, "no_consumers": !with_consumers});
        let window = share.as_ref().map_or(2 * CHUNK, Share::bytes);
        let mut chunk = CHUNK.min(system.client.max_payload());
        if system.takes_window() {
            request["window_size"] = json!(window);
        } else {
            // Early versions of 2.10 send 100 chunks a second even if none is acknowledged, and
            // all write up to 1,024 chunks within one deadline. Small chunks keep both within
            // what a narrow link carries.
            chunk = chunk.min(window / 256).max(1 << 10);
        }
        request["chunk_size"] = json!(chunk);
        let call = format!("STREAM.SNAPSHOT.{name}");
        system.call_once::<Value>(&call, &request, RESPONSE_TIMEOUT / 6).await?;
        let (room, (sender, chunks)) =
            (Rc::new(Semaphore::new(READ_AHEAD)), mpsc::unbounded_channel());
        let task = spawn_local(acknowledge(
            Rc::clone(&system.client),
            subscriber,
            Rc::clone(&room),
            sender,
        ));
        Ok(Self {
            system,
            chunks,
            room,
            task,
            _share: share,
            decoder: Decoder::new(usize::MAX),
            is_paused: false,
            uncompressed: Vec::new(),
            used: 0,
        })
    }

    /// Consumes the next `len` bytes.
    pub(crate) async fn take(&mut self, len: usize) -> Result<&[u8]> {
        while self.uncompressed.len() - self.used < len {
            self.fill().await?;
        }
        self.used += len;
        Ok(&self.uncompressed[self.used - len..self.used])
    }

    async fn entry(&mut self) -> Result<Entry> {
        loop {
            if let Some((entry, len)) = archive::read(&self.uncompressed[self.used..])? {
                self.used += len;
                return Ok(entry);
            }
            self.fill().await?;
        }
    }

    /// Decompresses more of the archive.
    async fn fill(&mut self) -> Result<()> {
        self.uncompressed.drain(..self.used);
        self.used = 0;
        let role = self.system.role;
        let broken = |why: &str| Error::unavailable(format!("{role}: a snapshot broke off: {why}"));
        if self.is_paused {
            // Other transfers must not stall while this one works through buffered data.
            tokio::task::yield_now().await;
        } else {
            let chunk = self.system.client.wait(RESPONSE_TIMEOUT / 2, self.chunks.recv()).await;
            let chunk = chunk.flatten().ok_or_else(|| self.system.silence("a snapshot"))?;
            let chunk = chunk.map_err(|error| broken(&error.to_string()))?;
            if self.chunks.len() + self.room.available_permits() < READ_AHEAD {
                self.room.add_permits(1);
            }
            // An empty chunk ends the transfer. Our caller still needs bytes, so it has ended too
            // early.
            if chunk.payload.is_empty() {
                let status = chunk.status().filter(|status| *status != "204");
                return Err(broken(status.unwrap_or("it is incomplete")));
            }
            self.decoder.keep(&chunk.payload);
            tokio::task::yield_now().await;
        }
        // The input is empty because `keep` has already put the chunk into the decoder's buffer.
        let progress = self.decoder.open(&[], &mut self.uncompressed);
        self.is_paused = progress.map_err(|error| broken(&error.to_string()))? == Progress::Paused;
        Ok(())
    }
}

impl Drop for Download<'_> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Acknowledges the chunks of a snapshot as the reader makes `room`, and passes them on.
///
/// The reader may be held up for long: at 4 Mbit/s, the destination takes 16 s for a message of 8
/// MB. So a chunk is also acknowledged after a wait, to keep the snapshot going.
async fn acknowledge(
    client: Rc<Client>,
    mut subscriber: Subscriber,
    room: Rc<Semaphore>,
    reader: mpsc::UnboundedSender<Result<Delivery>>,
) {
    loop {
        let chunk = subscriber.next().await;
        if let Ok(Ok(permit)) = timeout(2 * IDLE_MAX, room.acquire()).await {
            permit.forget();
        }
        let chunk = chunk.and_then(|chunk| match &chunk.reply {
            Some(reply) => client.publish(reply, None, b"").map(|()| chunk),
            None => Ok(chunk),
        });
        let has_failed = chunk.is_err();
        if reader.send(chunk).is_err() || has_failed {
            return;
        }
    }
}

fn out_of_order() -> Error {
    Error::unavailable("the entries of a snapshot are out of order")
}

/// Waits until chunks on the `subject` of a restore have a subscriber.
///
/// In a nats-server cluster, the response that names the subject can overtake the subscription,
/// which takes another route. The first chunk would then be dropped. Such a cluster may also
/// be behind a Ringmesh leaf node or hub. The probe is a stream identifier, because a decoder
/// accepts any number of those.
async fn await_interest(system: &System, subject: &str) -> Result<()> {
    // After five seconds, the server has given up on the restore.
    let deadline = Instant::now() + 5 * IDLE_MAX;
    while Instant::now() < deadline {
        let mut probe = system.client.request(subject, IDENTIFIER)?;
        // The response may be queued behind a download for longer than the server would wait.
        let Ok(response) = timeout(IDLE_MAX, probe.next()).await else { break };
        if response.map_err(|error| error.about(system.role))?.status().is_none() {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// A restore that is being sent. If it is dropped, the server gives up on it after a while.
pub(crate) struct Restore<'a> {
    system: &'a System,
    subject: String,
    /// For each chunk whose response has not been looked at, the task that receives it.
    responses: VecDeque<JoinHandle<Result<Delivery>>>,
    encoder: Encoder,
    uncompressed: Vec<u8>,
    sent_at: Instant,
}

impl<'a> Restore<'a> {
    /// Starts a restore. `None` if the name is in use, perhaps by the restore of a killed run.
    pub(crate) async fn open(system: &'a System, config: &Config) -> Result<Option<Self>> {
        #[derive(Deserialize)]
        struct Response {
            deliver_subject: String,
        }
        let call = format!("STREAM.RESTORE.{}", config.name());
        let request = json!({"config": config, "state": StreamState::default()});
        let response: Response = match system.call_once(&call, &request, RESPONSE_TIMEOUT / 4).await
        {
            Err(error) if error.kind == Kind::Api(NAME_IN_USE) => return Ok(None),
            response => response?,
        };
        await_interest(system, &response.deliver_subject).await?;
        let mut restore = Self {
            system,
            subject: response.deliver_subject,
            responses: VecDeque::new(),
            encoder: Encoder::new(),
            sent_at: Instant::now(),
            uncompressed: MAGIC.to_vec(),
        };
        // Padding may follow only the start of an S2 stream, so send that without waiting.
        let start = restore.compress();
        restore.send(&start, None)?;
        Ok(Some(restore))
    }

    /// Sends what precedes the messages.
    pub(crate) async fn begin(
        &mut self,
        state: &StreamState,
        consumers: &[Consumer],
    ) -> Result<()> {
        archive::write_head(&mut self.uncompressed, state, consumers);
        // Send this at once. From then on the stream is visible, with the metadata that marks it as
        // an unfinished copy. If this process is killed, a later run can find and remove it.
        self.flush().await
    }

    pub(crate) async fn push(&mut self, message: &Message) -> Result<()> {
        archive::write_message(&mut self.uncompressed, message);
        if self.uncompressed.len() >= 4 * CHUNK { self.flush().await } else { Ok(()) }
    }

    /// Awaits `work`, and sends padding meanwhile, so that the server does not give up on the
    /// restore while we wait for the stream that we copy.
    pub(crate) async fn keep_alive<T>(
        &mut self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut work = pin!(work);
        loop {
            if let Ok(result) = timeout_at(self.sent_at + IDLE_MAX, &mut work).await {
                return result;
            }
            self.check_arrived().await?;
            self.send(&PADDING, None)?;
        }
    }

    /// Ends the archive, and waits until the server has stored it.
    pub(crate) async fn finish(mut self) -> Result<()> {
        Record::END.encode(&mut self.uncompressed);
        self.flush().await?;
        // An empty chunk tells the server that the transfer is complete. It follows at once,
        // because the responses may be queued behind a download for longer than the server would
        // wait.
        self.send(&[], None)?;
        self.await_responses(0).await
    }

    fn compress(&mut self) -> Vec<u8> {
        let mut compressed = Vec::new();
        self.encoder.seal(Level::Fast, [&*self.uncompressed], &mut compressed);
        self.uncompressed.clear();
        compressed
    }

    async fn flush(&mut self) -> Result<()> {
        let client = &*self.system.client;
        for mut chunk in self.compress().chunks(CHUNK.min(client.max_payload()).max(1)) {
            let mut share = pin!(client.uplink.reserve(chunk.len()));
            let share = loop {
                match timeout_at(self.sent_at + IDLE_MAX, &mut share).await {
                    Ok(share) => break Some(share),
                    Err(_) if chunk.len() == 1 => break None,
                    // Padding would land inside a frame, so show life with one byte of the chunk.
                    Err(_) => self.send(&chunk[..1], None)?,
                }
                chunk = &chunk[1..];
            };
            self.check_arrived().await?;
            self.await_responses(WINDOW - 1).await?;
            self.send(chunk, share)?;
        }
        Ok(())
    }

    fn send(&mut self, chunk: &[u8], share: Option<Share>) -> Result<()> {
        self.sent_at = Instant::now();
        let (client, role, len) = (Rc::clone(&self.system.client), self.system.role, chunk.len());
        let mut response = client.request(&self.subject, chunk)?;
        // A task returns the share as soon as the chunk has arrived, whatever the restore is doing.
        self.responses.push_back(spawn_local(async move {
            let response = client.wait(RESPONSE_TIMEOUT, response.next()).await;
            client.uplink.record(len);
            drop(share);
            let silence = || Err(Error::unavailable("no response to a restore"));
            response.unwrap_or_else(silence).map_err(|error| error.about(role))
        }));
        Ok(())
    }

    /// Looks at the responses that have arrived.
    async fn check_arrived(&mut self) -> Result<()> {
        let arrived = self.responses.iter().take_while(|response| response.is_finished()).count();
        self.await_responses(self.responses.len() - arrived).await
    }

    /// Waits until at most `left` chunks are unacknowledged.
    async fn await_responses(&mut self, left: usize) -> Result<()> {
        while self.responses.len() > left
            && let Some(response) = self.responses.pop_front()
        {
            let response = response.await.map_err(Error::failed)?.map_err(|error| {
                let is_denied = self.system.client.denial.borrow().is_some();
                if is_denied { self.system.silence("a restore") } else { error }
            })?;
            if response.status().is_some() {
                let role = self.system.role;
                return Err(Error::unavailable(format!("{role}: the server has ended a restore")));
            }
            // An empty response just acknowledges a chunk. Any other is an API response, which may
            // report an error.
            if response.payload.is_empty() {
                continue;
            }
            match self.system.parse::<Value>("STREAM.RESTORE", &response.payload) {
                // This code also stands for a timeout and for a change of the leader.
                Err(error) if error.kind == Kind::Api(RESTORE_FAILED) => {
                    return Err(Error::unavailable(error));
                }
                result => drop(result?),
            }
        }
        Ok(())
    }
}

impl Drop for Restore<'_> {
    /// Returns the shares of chunks that a server which has ended the restore will not acknowledge.
    fn drop(&mut self) {
        self.responses.iter().for_each(JoinHandle::abort);
    }
}
