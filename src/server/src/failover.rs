//! Looks for another server while the connection to a hub or a remote cluster is out of order.
//!
//! After a fault, the shard redials the address that a resumable session had. After
//! `failover_after` of silence, the peer may be gone for good.
//!
//! The control plane's task that dialled the link then tries all its URLs, and names the session in
//! each dial. If the session's peer answers, the session resumes there. If another server answers,
//! the peer gets about a second more to return. Then the session ends, and the task connects to the
//! other server without its usual delay.
//!
//! If the session ends for another reason, the reconnect delay counts from the start of the fault.
//! The second in which a failed connection tries to resume then costs no time.

use std::time::Duration;

use ringmesh_conn::peer::FailoverEvent;
use ringmesh_ring::Token;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

/// The progress of a failover.
#[derive(Debug, Default)]
pub(super) enum Failover {
    /// The link works.
    #[default]
    Unneeded,
    /// The link is silent. `rounds` counts the rounds of dials so far, and the next is due at
    /// `next_at`.
    Searching { session: Token, rounds: usize, next_at: Instant },
    /// Another server has answered at the URL with this host and port.
    Found(String),
    /// The session has ended after a fault of this length, and no other server has answered.
    Abandoned(Duration),
}

/// What a dialling task has to do next.
pub(super) enum Next<E> {
    /// Handle an event of its shard; `None` if the server is shutting down.
    Event(Option<E>),
    /// Dial, and offer to resume `session`. `round` counts the rounds of this search from 0.
    Dial { session: Token, round: usize },
}

impl Failover {
    pub(super) fn on_event(&mut self, event: FailoverEvent) {
        *self = match event {
            FailoverEvent::Back => Self::Unneeded,
            // Keep the first server that was found.
            _ if self.found().is_some() => return,
            FailoverEvent::Abandoned { outage } => Self::Abandoned(outage),
            FailoverEvent::Silent { session } => {
                Self::Searching { session, rounds: 0, next_at: Instant::now() }
            }
            FailoverEvent::Answered { url } => Self::Found(url),
        };
    }

    /// Waits for an event, or for the next round of dials. Rounds are `interval` apart.
    pub(super) async fn next<E>(
        &mut self,
        events: &mut mpsc::UnboundedReceiver<E>,
        interval: Duration,
    ) -> Next<E> {
        let Self::Searching { session, rounds, next_at } = self else {
            return Next::Event(events.recv().await);
        };
        if let Ok(event) = timeout_at(*next_at, events.recv()).await {
            return Next::Event(event);
        }
        *next_at = Instant::now() + interval;
        *rounds += 1;
        Next::Dial { session: *session, round: *rounds - 1 }
    }

    /// What is left of the reconnect `delay` when the link has closed.
    pub(super) const fn remaining(&self, delay: Duration) -> Duration {
        match self {
            Self::Found(_) => Duration::ZERO,
            Self::Abandoned(outage) => delay.saturating_sub(*outage),
            Self::Unneeded | Self::Searching { .. } => delay,
        }
    }

    /// The host and port of the URL at which another server has answered.
    pub(super) fn found(&self) -> Option<&str> {
        if let Self::Found(url) = self { Some(url) } else { None }
    }
}
