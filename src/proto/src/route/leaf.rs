//! The parser for the leaf node protocol: the route protocol with other verbs and no accounts.
//!
//! A leaf node connection is bound to one account, so its lines name none. In the table of verbs,
//! `leaf` says whether a line begins with an origin cluster. That is true of `LMSG` and `LS+` on a
//! route, but never here. The last column says whether whitespace must follow the verb.

use ringmesh_base::limits::ROUTE_CONTROL_LINE_MAX;

use super::{Step, Verb, VerbName, line_with, line_within};
use crate::client::may_be_connect;

const VERBS: [VerbName<Verb>; 10] = [
    (b"LMSG", Verb::Message { headers: false, leaf: false }, true),
    (b"HMSG", Verb::Message { headers: true, leaf: false }, true),
    (b"LS+", Verb::Interest { add: true, leaf: false }, true),
    (b"LS-", Verb::Interest { add: false, leaf: false }, true),
    (b"PING", Verb::Ping, false),
    (b"PONG", Verb::Pong, false),
    (b"INFO", Verb::Info, false),
    (b"CONNECT", Verb::Connect, false),
    (b"+OK", Verb::Ok, false),
    (b"-ERR", Verb::Err, true),
];

/// Parses the control line of a leaf node at the start of `bytes`.
pub fn next_of_leaf(bytes: &[u8]) -> Step<'_> {
    line_with(bytes, &VERBS, false)
}

/// Like [`next_of_leaf`], but `max_connect_line` raises the limit for a CONNECT, which can have a
/// large JWT. As in nats-server, it never lowers that limit.
pub fn next_of_leaf_handshake(bytes: &[u8], max_connect_line: usize) -> Step<'_> {
    if may_be_connect(bytes) {
        line_within(bytes, &VERBS, false, max_connect_line.max(ROUTE_CONTROL_LINE_MAX))
    } else {
        next_of_leaf(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::{Interest, Queues, RouteError, RouteOp, Routed};

    #[track_caller]
    fn check(line: &str, expected: RouteOp<'_>) {
        let line_len = line.len();
        assert_eq!(next_of_leaf(line.as_bytes()), Step::Op { op: expected, line_len }, "{line}");
        for cut in 0..line_len {
            assert_eq!(next_of_leaf(&line.as_bytes()[..cut]), Step::Incomplete, "{line} {cut}");
        }
    }

    const MESSAGE: Routed<'_> = Routed {
        origin: None,
        account: None,
        subject: b"up",
        reply: None,
        queues: Queues::new(b""),
        has_queue_list: false,
        queues_only: false,
        header_len: None,
        size: 2,
    };

    #[test]
    fn max_connect_line_only_raises_the_limit_of_connect() {
        for (verb, len, max, fits) in [
            ("CONNECT", 99_000, 100_000, true),
            ("CONNECT", 100_001, 100_000, false),
            ("CONNECT", 60_000, 1000, true),
            ("INFO", 90_000, 100_000, false),
        ] {
            let line = format!("{verb} {}\r\n", "x".repeat(len));
            let step = next_of_leaf_handshake(line.as_bytes(), max);
            assert_eq!(matches!(step, Step::Op { .. }), fits, "{verb} {len}");
        }
    }

    #[test]
    fn messages_name_no_account() {
        check("LMSG up 2\r\n", RouteOp::Message(MESSAGE));
        let reply = Some(&b"r"[..]);
        check("LMSG up r 2\r\n", RouteOp::Message(Routed { reply, ..MESSAGE }));
        let listed = Routed { queues: Queues::new(b"q p"), has_queue_list: true, ..MESSAGE };
        check("LMSG up | q p 2\r\n", RouteOp::Message(listed));
        check("LMSG up + r q p 2\r\n", RouteOp::Message(Routed { reply, ..listed }));
        let header_len = Some(12);
        check(
            "HMSG up r 12 14\r\n",
            RouteOp::Message(Routed { reply, header_len, size: 14, ..MESSAGE }),
        );
    }

    #[test]
    fn interest_has_a_subject_and_maybe_a_queue_group_with_its_weight() {
        let plain = Interest {
            add: true,
            leaf: false,
            origin: None,
            account: None,
            subject: b"a.*",
            queue: None,
            weight: 0,
        };
        check("LS+ a.*\r\n", RouteOp::Interest(plain));
        check("LS- a.*\r\n", RouteOp::Interest(Interest { add: false, ..plain }));
        let queue = Some(&b"q"[..]);
        check("LS+ a.* q 3\r\n", RouteOp::Interest(Interest { queue, weight: 3, ..plain }));
        check("LS- a.* q\r\n", RouteOp::Interest(Interest { add: false, queue, ..plain }));
    }

    #[test]
    fn lines_of_clients_and_routes_are_unknown() {
        for line in ["SUB a 1\r\n", "PUB a 2\r\n", "RS+ $G a\r\n", "RMSG $G a 2\r\n"] {
            let failed = Step::Failed(RouteError::UnknownOperation);
            assert_eq!(next_of_leaf(line.as_bytes()), failed, "{line}");
        }
        for line in ["LS+\r\n", "LS+ a q\r\n", "LMSG a\r\n", "LMSG a x\r\n", "HMSG a 9 2\r\n"] {
            assert!(matches!(next_of_leaf(line.as_bytes()), Step::Failed(_)), "{line}");
        }
    }
}
