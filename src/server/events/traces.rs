//! Ways of messages, as subscribers hear of them.

use std::collections::BTreeMap;

use ring::Time;
use serde::Serialize;

use super::event::Action;
use super::presence::Events;
use super::request::json;
use super::server_info::ServerInfo;
use crate::auth::permissions::Principal;
use crate::base::report::{MessageTrace, Step};
use crate::proto::headers;

/// The way of a message through this server.
#[derive(Serialize)]
struct Way<'a> {
    server: ServerInfo<'a>,
    request: Request,
    /// Servers that the message went on to.
    #[serde(skip_serializing_if = "is_none")]
    hops: usize,
    events: &'a [Step],
}

/// The message.
#[derive(Serialize)]
struct Request {
    header: BTreeMap<String, Vec<String>>,
    msgsize: u32,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde wants it so")]
const fn is_none(count: &usize) -> bool {
    *count == 0
}

impl Events {
    /// Tells the way of a message where its publisher wants.
    pub(super) fn tell_trace(&mut self, now: Time, trace: &MessageTrace, out: &mut Vec<Action>) {
        let mut header = BTreeMap::<_, Vec<_>>::new();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        for (name, value) in headers::pairs(&trace.headers) {
            header.entry(text(name)).or_default().push(text(value));
        }
        let way = Way {
            server: self.signer.sign(now),
            request: Request { header, msgsize: trace.size },
            hops: trace.steps.iter().filter(|step| step.is_hop()).count(),
            events: &trace.steps,
        };
        out.push(Action::Publish {
            principal: Principal::Delivery,
            account: trace.account,
            subject: trace.dest.to_vec(),
            reply: None,
            header_len: 0,
            body: json(&way),
        });
    }
}
