//! Requests about the JWTs of accounts, as `nsc` and `nats auth` send them.

use ring::Time;
use serde::Serialize;
use serde_json::json;

use super::event::{Action, ClaimsAnswer, ClaimsRequest, Question};
use super::exchange;
use super::presence::{Events, publish};
use super::questions::Purpose;
use super::request::{Content, Envelope, json};
use super::requests::SENSELESS;
use super::topic::ClaimsTopic;
use crate::routing::router::Delivered;

/// Why an account's JWT was not kept.
#[derive(Debug, Serialize)]
struct Failure<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    account: &'a str,
    code: u16,
    description: String,
}

impl Events {
    /// A request about the JWTs of accounts.
    pub(super) fn on_claims_request(
        &mut self,
        now: Time,
        topic: ClaimsTopic,
        message: &Delivered,
        out: &mut Vec<Action>,
    ) {
        let body = message.body.get(message.header_len as usize..).unwrap_or_default();
        // Older tools have a shorter form of the subject; the account stands behind the same word.
        let tokens = message.subject.split(|byte| *byte == b'.');
        let account = tokens.skip_while(|token| *token != b"ACCOUNT").nth(1);
        let account = account.map(|name| String::from_utf8_lossy(name).into_owned());
        let request = match topic {
            ClaimsTopic::Lookup => ClaimsRequest::Lookup { account: account.unwrap_or_default() },
            ClaimsTopic::Update => {
                let jwt = String::from_utf8_lossy(body).into_owned();
                ClaimsRequest::Update { account, jwt }
            }
            ClaimsTopic::List => ClaimsRequest::List,
            ClaimsTopic::Pack => {
                let own = self.inbox(exchange::INBOX);
                if let Some(exchange) = &mut self.exchange
                    && message.reply.as_deref() == Some(&*own)
                {
                    return exchange.meet_itself(now);
                }
                ClaimsRequest::Pack { digest: body.to_vec() }
            }
            ClaimsTopic::Delete => {
                ClaimsRequest::Delete { jwt: String::from_utf8_lossy(body).into_owned() }
            }
        };
        let purpose = Purpose::Claims(message.reply.clone());
        self.questions.ask(Question::Claims(request), purpose, out);
    }

    /// Tells what became of a request about the JWTs of accounts.
    pub(super) fn tell_claims(
        &mut self,
        now: Time,
        reply: &[u8],
        answer: ClaimsAnswer,
        out: &mut Vec<Action>,
    ) {
        match answer {
            ClaimsAnswer::Texts(texts) => {
                texts.into_iter().for_each(|text| publish(reply, text, out));
            }
            ClaimsAnswer::Accounts(accounts) => self.tell(now, reply, &accounts, out),
            ClaimsAnswer::Updated { account, result: Ok(message) } => {
                let data = json!({ "account": account, "code": 200, "message": message });
                self.tell(now, reply, &data, out);
            }
            ClaimsAnswer::Updated { account, result: Err(reason) } => {
                let description = format!("jwt update resulted in error - {reason}");
                let error = Failure { account: &account, code: SENSELESS, description };
                self.tell_failure(now, reply, &error, out);
            }
            ClaimsAnswer::Deleted(Ok(count)) => {
                let data = json!({ "code": 200, "message": format!("deleted {count} accounts") });
                self.tell(now, reply, &data, out);
            }
            ClaimsAnswer::Deleted(Err(description)) => {
                let error = Failure { account: "", code: SENSELESS, description };
                self.tell_failure(now, reply, &error, out);
            }
        }
    }

    fn tell_failure(
        &mut self,
        now: Time,
        reply: &[u8],
        error: &Failure<'_>,
        out: &mut Vec<Action>,
    ) {
        let content: Content<()> = Content::Failed { error: json!(error) };
        publish(reply, json(&Envelope { server: self.signer.sign(now), content }), out);
    }
}
