//! Deny rules apply to every combination of overlapping wildcards and queue groups.

use std::collections::BTreeMap;

use ringmesh_test_support::Broker;
use ringmesh_test_support::{Kind, on_each_kind};

on_each_kind! {
    no_subscription_bypasses_a_deny_rule
    request_denied_to_all_subscribers_gets_no_responders
    the_only_permitted_member_gets_every_queue_message
}

/// Each round starts a server with new random users and subscriptions.
const ROUNDS: u64 = 4;
const USERS: usize = 6;
const SUBSCRIPTIONS: usize = 12;

/// A random subject of up to three tokens, or a filter.
fn subject(random: &mut fastrand::Rng, is_filter: bool) -> String {
    let tokens = random.usize(1..=3);
    let token =
        |at: usize, random: &mut fastrand::Rng| match random.u8(..if is_filter { 5 } else { 2 }) {
            0 | 3 => "a",
            1 => "b",
            4 if at + 1 == tokens => ">",
            _ => "*",
        };
    (0..tokens).map(|at| token(at, random)).collect::<Vec<_>>().join(".")
}

/// A naive reference implementation of subject matching.
fn subject_matches(filter: &str, subject: &str) -> bool {
    let (filter, subject): (Vec<_>, Vec<_>) =
        (filter.split('.').collect(), subject.split('.').collect());
    for (at, token) in filter.iter().enumerate() {
        match (*token, subject.get(at)) {
            (">", Some(_)) => return true,
            ("*", Some(_)) => {}
            (token, Some(own)) if token == *own => {}
            _ => return false,
        }
    }
    filter.len() == subject.len()
}

/// An entry denies a subject to all, or to one queue group.
fn is_denied(deny: &[String], subject: &str, queue: Option<&str>) -> bool {
    deny.iter().any(|entry| match entry.split_once(' ') {
        None => subject_matches(entry, subject),
        Some((filter, group)) => subject_matches(filter, subject) && queue == Some(group),
    })
}

/// A subscription that was accepted.
struct Subscription {
    user: usize,
    sid: usize,
    filter: String,
    queue: Option<&'static str>,
}

fn no_subscription_bypasses_a_deny_rule(kind: Kind) {
    for seed in 0..ROUNDS {
        let mut random = fastrand::Rng::with_seed(seed);
        let denied: Vec<Vec<String>> = (0..USERS)
            .map(|_| {
                let mut entry = || match random.u8(..3) {
                    0 => {
                        format!("{} {}", subject(&mut random, true), ["p", "q"][random.usize(..2)])
                    }
                    _ => subject(&mut random, true),
                };
                (0..3).map(|_| entry()).collect()
            })
            .collect();
        check(kind, seed, &mut random, &denied);
    }
}

fn check(kind: Kind, seed: u64, random: &mut fastrand::Rng, denied: &[Vec<String>]) {
    let user = |(at, deny): (usize, &Vec<String>)| {
        format!("{{user: u{at}, password: p, permissions: {{subscribe: {{deny: {deny:?}}}}}}}")
    };
    let users: Vec<_> = denied.iter().enumerate().map(user).collect();
    let users = format!("{}, {{user: all, password: p}}", users.join(", "));
    let server = Broker::with_config(kind, &format!("authorization {{ users: [ {users} ] }}\n"));
    let login = |name: &str| server.bare_client(&format!("\"user\":\"{name}\",\"pass\":\"p\""));
    let mut clients: Vec<_> = (0..denied.len()).map(|at| login(&format!("u{at}"))).collect();
    let mut accepted = Vec::new();
    for (user, client) in clients.iter_mut().enumerate() {
        for sid in 0..SUBSCRIPTIONS {
            let filter = subject(random, true);
            let queue = [None, Some("p"), Some("q")][random.usize(..3)];
            let line = format!("SUB {filter} {} {sid}", queue.unwrap_or_default());
            if !client.exchange(&line).contains("-ERR") {
                accepted.push(Subscription { user, sid, filter, queue });
            }
        }
    }
    let mut publisher = login("all");
    let subjects: Vec<_> = (0..40).map(|_| subject(random, false)).collect();
    let lines: Vec<_> = subjects
        .iter()
        .enumerate()
        .map(|(at, subject)| format!("PUB {subject} 2\n{at:02}"))
        .collect();
    assert_eq!(publisher.exchange(&lines.join("\n")), "");
    // Delivery counts by subscription and message.
    let mut had = BTreeMap::new();
    for (user, client) in clients.iter_mut().enumerate() {
        let received = client.ping();
        // Ignore the server's keepalive PINGs.
        let lines: Vec<_> = received.split("\r\n").filter(|line| *line != "PING").collect();
        for pair in lines.as_chunks::<2>().0 {
            let sid: usize = pair[0].split(' ').nth(2).unwrap().parse().unwrap();
            let message: usize = pair[1].parse().unwrap();
            *had.entry((user, sid, message)).or_insert(0) += 1;
        }
    }
    for (message, subject) in subjects.iter().enumerate() {
        let may = |subscription: &&Subscription| {
            subject_matches(&subscription.filter, subject)
                && !is_denied(&denied[subscription.user], subject, subscription.queue)
        };
        let count = |subscription: &Subscription| {
            had.get(&(subscription.user, subscription.sid, message)).copied().unwrap_or(0)
        };
        let context = format!("seed {seed}, {subject}");
        for subscription in &accepted {
            let most = usize::from(may(&subscription));
            let label = format!(
                "{context}: SUB {} {:?} of u{}, {:?}",
                subscription.filter,
                subscription.queue,
                subscription.user,
                denied[subscription.user]
            );
            assert!(count(subscription) <= most, "{label} had it");
            assert!(
                subscription.queue.is_some() || count(subscription) == most,
                "{label} did not have it"
            );
        }
        // A queue group is identified by name, regardless of its members' filters.
        for queue in [Some("p"), Some("q")] {
            let members = accepted.iter().filter(|subscription| subscription.queue == queue);
            let expected = usize::from(members.clone().any(|member| may(&member)));
            assert_eq!(members.map(count).sum::<usize>(), expected, "{context}: group {queue:?}");
        }
    }
}

/// The subscribers span all shards, and none may receive the subject.
fn request_denied_to_all_subscribers_gets_no_responders(kind: Kind) {
    let users = "authorization { users: [ {user: a, password: p, permissions: {subscribe: {deny: x.secret}}}, \
                 {user: c, password: p} ] }\n";
    let server = Broker::with_config(kind, users);
    let mut listeners: Vec<_> =
        (0..9).map(|_| server.bare_client("\"user\":\"a\",\"pass\":\"p\"")).collect();
    for client in &mut listeners {
        assert_eq!(client.exchange("SUB x.* 1"), "");
    }
    let fields = "\"user\":\"c\",\"pass\":\"p\",\"headers\":true,\"no_responders\":true";
    let mut client = server.bare_client(fields);
    client.send_lines("SUB _INBOX.a 1\nPUB x.secret _INBOX.a 2\nhi");
    assert!(client.read_until("\r\n\r\n").contains("NATS/1.0 503"));
    assert_eq!(client.exchange("PUB x.open _INBOX.a 2\nhi"), "\r\n");
    for client in &mut listeners {
        assert_eq!(client.ping(), "MSG x.open 1 _INBOX.a 2\r\nhi\r\n");
    }
}

fn the_only_permitted_member_gets_every_queue_message(kind: Kind) {
    const MESSAGES: usize = 2_000;
    // With two shards there is only one other shard to redirect to.
    let kind = if kind == Kind::NatsServer { kind } else { Kind::Ringmesh { shards: 4 } };
    let config = "authorization { users: [{user: all, password: p}
        {user: denied, password: p, permissions: {subscribe: {deny: [jobs.secret]}}}] }";
    let server = Broker::with_config(kind, config);
    let mut members: Vec<_> = (0..16).map(|_| server.login("denied", "p")).collect();
    members.push(server.login("all", "p"));
    for member in &mut members {
        member.send_lines("SUB jobs.* workers 1");
        member.drain();
    }
    let mut publisher = server.login("all", "p");
    publisher.send("PUB jobs.secret 0\r\n\r\n".repeat(MESSAGES));
    publisher.drain();
    let counts: Vec<_> =
        members.iter_mut().map(|member| member.drain().matches("MSG ").count()).collect();
    assert_eq!(counts, [vec![0; 16], vec![MESSAGES]].concat());
}
