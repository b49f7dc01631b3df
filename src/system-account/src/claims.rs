//! Handles the requests with which `nsc` and `nats auth` look up, update, list and delete account
//! JWTs.
//!
//! The JWTs are kept by the server's account resolver. This module only turns each request into a
//! query for the resolver, and the query's result into nats-server's form of the response.

use ringmesh_proto::headers;
use ringmesh_ring::Time;
use ringmesh_routing::router::Delivered;
use serde::Serialize;
use serde_json::json;

use super::event::{Action, ClaimsRequest, ClaimsResponse, Query};
use super::queries::Purpose;
use super::request::{Content, Envelope, json};
use super::requests::INTERNAL_ERROR;
use super::state::{Events, publish};
use super::topic::{self, ClaimsTopic, INBOX_TOKEN};

/// The error of a resolver request.
#[derive(Debug, Serialize)]
struct Failure<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    account: &'a str,
    code: u16,
    description: String,
}

impl Events {
    /// Turns a request into a query for the resolver. A pack request comes from a server that
    /// synchronizes its resolver.
    pub(super) fn on_claims_request(
        &mut self,
        topic: ClaimsTopic,
        message: &Delivered,
        out: &mut Vec<Action>,
    ) {
        let body = headers::strip(&message.body, message.header_len);
        // Older tools use a shorter subject. In both forms the account follows `ACCOUNT`.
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
                // A server whose resolver has left may redirect our own request back to us. An
                // answer would count as a completed sync.
                let inbox = message.reply.as_deref().and_then(|to| topic::token(to, INBOX_TOKEN));
                if let Some((resolver_sync, inbox)) = self.resolver_sync.as_ref().zip(inbox)
                    && resolver_sync.link_of(inbox).is_some()
                {
                    return;
                }
                ClaimsRequest::Pack { digest: body.to_vec() }
            }
            ClaimsTopic::Delete => {
                // The deletion would miss an account whose JWT still waits to be stored.
                self.merge_all(out);
                ClaimsRequest::Delete { jwt: String::from_utf8_lossy(body).into_owned() }
            }
        };
        let purpose = Purpose::Claims(message.reply.clone());
        self.submit(None, Query::Claims(request), purpose, out);
    }

    /// Publishes the response to a resolver request.
    pub(super) fn respond_claims(
        &mut self,
        now: Time,
        reply: &[u8],
        response: ClaimsResponse,
        out: &mut Vec<Action>,
    ) {
        match response {
            ClaimsResponse::Payloads(texts) => {
                texts.into_iter().for_each(|text| publish(reply, text, out));
            }
            ClaimsResponse::Accounts(accounts) => self.respond(now, reply, &accounts, out),
            ClaimsResponse::Updated { account, result: Ok(message) } => {
                let data = json!({ "account": account, "code": 200, "message": message });
                self.respond(now, reply, &data, out);
            }
            ClaimsResponse::Updated { account, result: Err(reason) } => {
                let description = format!("jwt update resulted in error - {reason}");
                let error = Failure { account: &account, code: INTERNAL_ERROR, description };
                self.respond_claims_error(now, reply, &error, out);
            }
            ClaimsResponse::Deleted(Ok(count)) => {
                let data = json!({ "code": 200, "message": format!("deleted {count} accounts") });
                self.respond(now, reply, &data, out);
            }
            ClaimsResponse::Deleted(Err(description)) => {
                let error = Failure { account: "", code: INTERNAL_ERROR, description };
                self.respond_claims_error(now, reply, &error, out);
            }
        }
    }

    fn respond_claims_error(
        &mut self,
        now: Time,
        reply: &[u8],
        error: &Failure<'_>,
        out: &mut Vec<Action>,
    ) {
        let content: Content<()> = Content::Failed { error: json!(error) };
        publish(reply, json(&Envelope { server: self.stamper.stamp(now), content }), out);
    }
}
