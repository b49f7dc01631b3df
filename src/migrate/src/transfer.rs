//! Reads a stream through a snapshot, and creates a stream through a restore.
//!
//! Both transfer a backup, the *archive*, in S2-compressed chunks that the receiver acknowledges.
//! The archive holds the stream's state, then its consumers, then its messages. A server gives up
//! on a transfer after five seconds without a chunk or an acknowledgement.
//!
//! A `System` is the NATS deployment that we copy from or to.

use std::pin::pin;
use std::time::Duration;

use async_nats::Subscriber;
use futures_util::StreamExt;
use ringmesh_base::backup::{MAGIC, Record};
use ringmesh_transport::Level;
use ringmesh_transport::s2::{Decoder, Encoder, Progress};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout, timeout_at};

use crate::api::{RESPONSE_TIMEOUT, System};
use crate::archive::{self, Entry};
use crate::consumers::Consumer;
use crate::error::{Error, Kind, Result};
use crate::info::{Config, StreamState};
use crate::message::Message;

/// Bytes per chunk of a restore, unless `max_payload` is lower.
const CHUNK: usize = 128 << 10;
/// Unacknowledged chunks of a restore.
const WINDOW: usize = 8;
/// If a restore has sent no chunk for this long, `keep_alive` sends padding.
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
    /// Starts a snapshot, and reads it up to the first message.
    pub(crate) async fn open(system: &'a System, name: &str, with_consumers: bool) -> Result<Self> {
        let mut download = Download::open(system, name, with_consumers).await?;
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
    chunks: Subscriber,
    decoder: Decoder,
    /// The decoder has more output without further input.
    is_paused: bool,
    uncompressed: Vec<u8>,
    /// The bytes of `uncompressed` that have been parsed.
    used: usize,
}

impl<'a> Download<'a> {
    pub(crate) async fn open(system: &'a System, name: &str, with_consumers: bool) -> Result<Self> {
        let (inbox, chunks) = system.inbox().await?;
        let mut request = json!({"deliver_subject": inbox, "no_consumers": !with_consumers});
        if !system.is_legacy() {
            request["window_size"] = json!(2 << 20);
        }
        let call = format!("STREAM.SNAPSHOT.{name}");
        system.call_once::<Value>(&call, &request, RESPONSE_TIMEOUT / 6).await?;
        let decoder = Decoder::new(usize::MAX);
        Ok(Self { system, chunks, decoder, is_paused: false, uncompressed: Vec::new(), used: 0 })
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
            let chunk = timeout(RESPONSE_TIMEOUT / 2, self.chunks.next()).await.ok().flatten();
            let chunk = chunk.ok_or_else(|| self.system.silence("a snapshot"))?;
            // An empty chunk ends the transfer. Our caller still needs bytes, so it has ended too
            // early.
            if chunk.payload.is_empty() {
                return Err(broken(chunk.description.as_deref().unwrap_or("it is incomplete")));
            }
            if let Some(reply) = chunk.reply {
                let sent = self.system.client.publish(reply, Vec::new().into()).await;
                sent.map_err(Error::unavailable)?;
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

fn out_of_order() -> Error {
    Error::unavailable("the entries of a snapshot are out of order")
}

/// A restore that is being sent. If it is dropped, the server gives up on it after a while.
pub(crate) struct Restore<'a> {
    system: &'a System,
    subject: String,
    inbox: String,
    responses: Subscriber,
    unacknowledged: usize,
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
        let (inbox, responses) = system.inbox().await?;
        let call = format!("STREAM.RESTORE.{}", config.name());
        let request = json!({"config": config, "state": StreamState::default()});
        let response: Response = match system.call_once(&call, &request, RESPONSE_TIMEOUT / 4).await
        {
            Err(error) if error.kind == Kind::Api(NAME_IN_USE) => return Ok(None),
            response => response?,
        };
        Ok(Some(Self {
            system,
            subject: response.deliver_subject,
            inbox,
            responses,
            unacknowledged: 0,
            encoder: Encoder::new(),
            sent_at: Instant::now(),
            uncompressed: Vec::new(),
        }))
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
        if self.uncompressed.len() >= 2 * CHUNK { self.flush().await } else { Ok(()) }
    }

    /// Awaits `work`, and sends padding meanwhile, so that the server does not give up on the
    /// restore while we wait for the stream that we copy. The restore must have
    /// [begun](Self::begin).
    pub(crate) async fn keep_alive<T>(
        &mut self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut work = pin!(work);
        loop {
            if let Ok(result) = timeout_at(self.sent_at + IDLE_MAX, &mut work).await {
                return result;
            }
            self.await_responses(WINDOW - 1).await?;
            self.send(&PADDING).await?;
        }
    }

    /// Ends the archive, and waits until the server has stored it.
    pub(crate) async fn finish(mut self) -> Result<()> {
        Record::END.encode(&mut self.uncompressed);
        self.flush().await?;
        self.await_responses(0).await?;
        // An empty chunk tells the server that the transfer is complete.
        self.send(&[]).await?;
        self.await_responses(0).await
    }

    async fn flush(&mut self) -> Result<()> {
        let mut compressed = Vec::new();
        self.encoder.seal(Level::Fast, [&*self.uncompressed], &mut compressed);
        self.uncompressed.clear();
        for chunk in compressed.chunks(CHUNK.min(self.system.client.max_payload())) {
            self.await_responses(WINDOW - 1).await?;
            self.send(chunk).await?;
        }
        Ok(())
    }

    async fn send(&mut self, chunk: &[u8]) -> Result<()> {
        self.unacknowledged += 1;
        self.sent_at = Instant::now();
        let (subject, reply) = (self.subject.clone(), self.inbox.clone());
        let sent = self.system.client.publish_with_reply(subject, reply, chunk.to_vec().into());
        sent.await.map_err(Error::unavailable)
    }

    /// Waits until at most `left` chunks are unacknowledged.
    async fn await_responses(&mut self, left: usize) -> Result<()> {
        while self.unacknowledged > left {
            let response = timeout(RESPONSE_TIMEOUT, self.responses.next()).await.ok().flatten();
            let response = response.ok_or_else(|| self.system.silence("a restore"))?;
            self.unacknowledged -= 1;
            if response.status.is_some() {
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
