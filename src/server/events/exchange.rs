//! Servers that keep accounts in directories give each other what one of them lacks.
//!
//! A server asks when it meets another one, and from time to time. One of the cluster is chosen to answer: with nothing if
//! it has the same, else with all JWTs. Changes by `nsc push` reach all servers without this.

use std::time::Duration;

use ring::Time;

use super::event::{Action, ClaimsAnswer, ClaimsRequest, Question};
use super::presence::Events;
use super::questions::Purpose;
use crate::auth::permissions::Principal;
use crate::base::ids::AccountId;

/// The end of the subject for answers.
pub(super) const INBOX: &str = "accounts";
/// The time until a server that was chosen to answer itself asks again. It doubles each time.
const AGAIN: Duration = Duration::from_millis(100);

/// How often a server asks, and how long it waits for an answer.
#[derive(Clone, Copy, Debug)]
pub struct ExchangeOptions {
    /// The time from an answer to the next question.
    pub interval: Duration,
    /// The time until a question without an answer is asked again.
    pub timeout: Duration,
}

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct Exchange {
    options: ExchangeOptions,
    pub(super) due: Time,
    again: Duration,
    /// Accounts with their JWTs that others have sent.
    arrived: Vec<String>,
}

impl Exchange {
    pub(super) const fn new(options: ExchangeOptions) -> Self {
        Self { options, due: Time::ZERO, again: AGAIN, arrived: Vec::new() }
    }

    /// Another server has come.
    pub(super) fn meet(&mut self, now: Time) {
        (self.due, self.again) = (now, AGAIN);
    }

    /// This server was chosen to answer itself.
    pub(super) fn meet_itself(&mut self, now: Time) {
        self.due = now + self.again;
        self.again = (self.again * 2).min(self.options.interval);
    }

    /// Another server answers; an empty message is the last one.
    pub(super) fn arrive(&mut self, now: Time, payload: &[u8]) {
        self.again = AGAIN;
        if payload.is_empty() {
            self.due = now + self.options.interval;
        } else {
            self.due = now + self.options.timeout;
            self.arrived.push(String::from_utf8_lossy(payload).into_owned());
        }
    }
}

impl Events {
    /// Begins to ask the other servers for their accounts, if it is time.
    pub(super) fn ask_for_accounts(&mut self, now: Time, out: &mut Vec<Action>) {
        let is_alone = self.peers.len() == 0;
        let Some(exchange) = self.exchange.as_mut().filter(|it| it.due <= now) else { return };
        if is_alone {
            exchange.due = now + exchange.options.interval;
            return;
        }
        exchange.due = now + exchange.options.timeout;
        self.questions.ask_now(Question::Claims(ClaimsRequest::Digest), Purpose::Exchange, out);
    }

    /// Asks the others, now that the digest of the own accounts is known.
    pub(super) fn send_digest(&self, answer: ClaimsAnswer, out: &mut Vec<Action>) {
        let ClaimsAnswer::Texts(texts) = answer else { return };
        out.extend(texts.into_iter().map(|digest| Action::Publish {
            principal: Principal::Server,
            account: AccountId::SYSTEM,
            subject: b"$SYS.REQ.CLAIMS.PACK".to_vec(),
            reply: Some(self.inbox(INBOX)),
            header_len: 0,
            body: digest,
        }));
    }

    /// Hands over the accounts that others have sent, all at once: each change is carried out on all shards.
    pub(super) fn keep_arrived(&mut self, out: &mut Vec<Action>) {
        let arrived = self.exchange.as_mut().map(|it| std::mem::take(&mut it.arrived));
        if let Some(accounts) = arrived.filter(|accounts| !accounts.is_empty()) {
            let request = ClaimsRequest::Merge { accounts };
            self.questions.ask_now(Question::Claims(request), Purpose::Claims(None), out);
        }
    }
}
