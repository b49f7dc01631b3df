//! Restores a stream with one replica, and adds the others afterwards.
//!
//! When nats-server 2.15 restores a stream with several replicas, the replica that receives the
//! backup gets a different creation time from the other replicas. After a leader change, a stream
//! that sources the restored stream would see a new creation time, take it for a new stream, and
//! copy all its messages again. Restoring a single replica avoids this.

use tokio::time::{Instant, sleep};

use crate::api::{POLL_INTERVAL, RESPONSE_TIMEOUT, System};
use crate::consumers::Consumer;
use crate::error::{Error, Result};
use crate::info::Config;
use crate::plan::Move;
use crate::staging;

/// The steps by which a copy gets its replicas.
pub(crate) struct ScaleUp<'a> {
    /// The configuration that the copy has in the end.
    config: &'a Config,
}

impl<'a> ScaleUp<'a> {
    /// `None` if the copy can be restored with all its replicas, which is faster. Only an upstream
    /// needs these steps, and only on nats-server.
    pub(crate) fn new(destination: &System, step: &Move, config: &'a Config) -> Option<Self> {
        let is_replicated = config.number("num_replicas") > 1;
        (step.is_upstream && is_replicated && destination.is_nats_server())
            .then_some(Self { config })
    }

    /// The configuration to restore.
    pub(crate) fn initial_config(&self) -> Config {
        with_one_replica(self.config)
    }

    /// The consumers to restore.
    pub(crate) fn initial_consumers(&self, all: &[Consumer]) -> Vec<Consumer> {
        let restored = all.iter().filter(|consumer| !self.is_deferred(&consumer.config));
        let restored = restored.map(|consumer| Consumer {
            config: with_one_replica(&consumer.config),
            state: consumer.state.clone(),
        });
        restored.collect()
    }

    /// Whether a consumer is created after the replicas instead of being restored.
    ///
    /// Each new replica of a work queue takes ten seconds if the queue has a consumer. A consumer
    /// through which another stream mirrors or sources the queue can be created afterwards, without
    /// its state: if it delivers a message again, that other stream skips the duplicate.
    fn is_deferred(&self, consumer: &Config) -> bool {
        self.config.text("retention") == "workqueue" && consumer.has("sourcing")
    }

    /// Whether the copy must change its leader after [`finish`](Self::finish).
    ///
    /// A stream of nats-server 2.15 has no leader for a moment while it gets its replicas. If the
    /// stream's own mirror or source is active in that moment, it stops fetching messages until the
    /// next leader change.
    pub(crate) fn needs_election(&self) -> bool {
        self.config.upstreams().next().is_some()
    }

    /// Gives the restored stream and its consumers their replicas, and waits until the replicas are
    /// current. `all` includes the consumers that were not restored, which are created here.
    pub(crate) async fn finish(&self, destination: &System, all: &[Consumer]) -> Result<()> {
        let name = self.config.name();
        let consumers = || all.iter().map(|consumer| &consumer.config);
        let durables = || consumers().filter(|consumer| consumer.has("durable_name"));
        // Wait for the restored consumers first. The cluster registers them after it has responded,
        // and the update scales only the consumers that it knows.
        let restored: Vec<_> = durables().filter(|durable| !self.is_deferred(durable)).collect();
        await_consumers(destination, name, &restored, |_| 1).await?;
        destination.update_stream(self.config).await?;
        staging::await_replicas(destination, name).await?;
        // Create the deferred consumers, and put back the replica counts that `with_one_replica`
        // has lowered. A consumer without a count of its own has scaled up with the stream.
        for consumer in consumers() {
            if self.is_deferred(consumer) || consumer.number("num_replicas") > 1 {
                destination.put_consumer(name, consumer).await?;
            }
        }
        let replicas = |consumer: &Config| match consumer.number("num_replicas") {
            0 => self.config.number("num_replicas"),
            own => own,
        };
        await_consumers(destination, name, &durables().collect::<Vec<_>>(), replicas).await
    }
}

/// Lowers a replica count to one. A consumer without a count keeps following its stream's.
fn with_one_replica(config: &Config) -> Config {
    let mut config = config.clone();
    if config.number("num_replicas") > 1 {
        config.set("num_replicas", 1);
    }
    config
}

/// Waits until each of `wanted` exists, and has as many current replicas as `replicas` says.
async fn await_consumers(
    destination: &System,
    stream: &str,
    wanted: &[&Config],
    replicas: impl Fn(&Config) -> u64,
) -> Result<()> {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    loop {
        let found = destination.consumers(stream).await?;
        let is_ready = |wanted: &Config| {
            let info = found.iter().find(|info| info.name == wanted.name());
            info.is_some_and(|info| info.has_replicas(replicas(wanted)))
        };
        let Some(late) = wanted.iter().find(|wanted| !is_ready(wanted)) else { return Ok(()) };
        if Instant::now() >= deadline {
            let text = format!("the consumer {} lacks a replica", late.name());
            return Err(Error::unavailable(text));
        }
        sleep(POLL_INTERVAL).await;
    }
}
