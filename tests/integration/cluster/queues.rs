//! Queue groups span the cluster.

use ringmesh_test_support::client::{
    Event, await_interest, await_interest_all, credentials, encode_pub,
};
use ringmesh_test_support::{Client, Kind, Layout, Plan, on_each_layout};

/// Each client's queue delivery count, once all messages have arrived.
fn counts(clients: &mut [Client]) -> Vec<usize> {
    await_interest_all(clients);
    clients.iter_mut().map(|client| client.take_all().len()).collect()
}

#[test]
fn queue_group_receives_each_message_once_per_cluster() {
    on_each_layout(3, |layout| {
        const EACH: usize = 400;
        let cluster = Plan::new(layout).start();
        let mut clients = cluster.clients();
        for client in &mut clients {
            client.queue_subscribe("work", "group");
        }
        await_interest_all(&mut clients);
        for client in &mut clients {
            for number in 0..EACH {
                client.publish("work", number.to_string());
            }
        }
        let counts = counts(&mut clients);
        assert_eq!(counts.iter().sum::<usize>(), 3 * EACH, "{counts:?}");
        assert!(counts.iter().all(|count| *count > EACH / 2), "{counts:?}");
    });
}

#[test]
fn every_group_and_every_plain_subscriber_gets_its_own_copy() {
    on_each_layout(3, |layout| {
        const MESSAGES: usize = 100;
        let cluster = Plan::new(layout).start();
        let mut clients = cluster.clients();
        // The same group under a wildcard is still the same group.
        for (client, subject) in clients.iter_mut().zip(["jobs.x", "jobs.*", "jobs.>"]) {
            client.queue_subscribe(subject, "one");
            client.queue_subscribe(subject, "two");
            client.subscribe("jobs.>");
        }
        await_interest_all(&mut clients);
        for number in 0..MESSAGES {
            clients[number % 3].publish("jobs.x", number.to_string());
        }
        await_interest_all(&mut clients);
        let mut by_sid = [0; 3];
        for message in clients.iter_mut().flat_map(Client::take_all) {
            by_sid[message.sid as usize - 1] += 1;
        }
        // Two groups at once each, and three plain subscribers.
        assert_eq!(by_sid, [MESSAGES, MESSAGES, 3 * MESSAGES]);
    });
}

#[test]
fn queue_delivery_is_weighted_by_member_count() {
    on_each_layout(3, |layout| {
        const MESSAGES: usize = 2000;
        let cluster = Plan::new(layout).start();
        let mut clients = cluster.clients();
        for (client, members) in clients.iter_mut().zip([0, 1, 4]) {
            for _ in 0..members {
                client.queue_subscribe("work", "group");
            }
        }
        await_interest_all(&mut clients);
        for number in 0..MESSAGES {
            clients[0].publish("work", number.to_string());
        }
        let counts = counts(&mut clients);
        assert_eq!(counts.iter().sum::<usize>(), MESSAGES, "{counts:?}");
        // Four of five members: mean 1600, standard deviation 18.
        assert!((1450..1750).contains(&counts[2]), "{counts:?}");
    });
}

#[test]
fn queue_weights_follow_membership_changes() {
    on_each_layout(3, |layout| {
        const MESSAGES: usize = 1000;
        let cluster = Plan::new(layout).start();
        let mut clients = cluster.clients();
        let sids: Vec<_> = (0..3).map(|_| clients[1].queue_subscribe("work", "group")).collect();
        clients[2].queue_subscribe("work", "group");
        await_interest_all(&mut clients);
        for sid in &sids[1..] {
            clients[1].unsubscribe(*sid);
        }
        await_interest_all(&mut clients);
        for number in 0..MESSAGES {
            clients[0].publish("work", number.to_string());
        }
        let counts = counts(&mut clients);
        assert_eq!(counts.iter().sum::<usize>(), MESSAGES, "{counts:?}");
        // One of two members: mean 500, standard deviation 16. A stale weight would give 750.
        assert!((400..600).contains(&counts[1]), "{counts:?}");
    });
}

#[test]
fn message_for_a_departed_member_is_redirected() {
    on_each_layout(3, |layout| {
        const MESSAGES: usize = 20_000;
        let cluster = Plan::new(layout).start();
        let mut clients = cluster.clients();
        let leaving = clients[1].queue_subscribe("work", "group");
        clients[2].queue_subscribe("work", "group");
        await_interest_all(&mut clients);
        let [publisher, leaver, stayer] = &mut clients[..] else { unreachable!("three clients") };
        // Keep publishing while the member leaves.
        let taken = std::thread::scope(|scope| {
            scope.spawn(|| {
                for _ in 0..MESSAGES / 100 {
                    publisher.send(encode_pub("work", "", b"x").repeat(100));
                }
                publisher.flush();
            });
            for _ in 0..200 {
                leaver.message();
            }
            leaver.unsubscribe(leaving);
            leaver.flush();
            200 + leaver.take_all().len()
        });
        // A redirected message takes two routes, and a barrier on either route alone may arrive
        // first. So wait for the messages themselves, and use barriers only to find duplicates.
        for _ in taken..MESSAGES {
            stayer.message();
        }
        assert_eq!(counts(&mut clients), [0, 0, 0]);
        assert!(taken < MESSAGES / 2 + 1000, "the member left too late for this test: {taken}");
    });
}

#[test]
fn member_that_leaves_beside_a_nats_server_causes_no_loss_and_no_duplicate() {
    let layout = Layout(vec![Kind::Ringmesh { shards: 4 }, Kind::NatsServer]);
    let cluster = Plan::new(&layout).start();
    check_members_that_leave(|| cluster.client(0), cluster.client(1));
}

/// Members on each shard of a server leave during a burst, at a limit and by UNSUB. `stayer` is a
/// client of a nats-server, and becomes both the last member and a plain subscriber.
pub(crate) fn check_members_that_leave(connect: impl Fn() -> Client, mut stayer: Client) {
    const JOBS: usize = 2000;
    let plain = stayer.subscribe("work");
    stayer.queue_subscribe("work", "group");
    let mut publisher = connect();
    await_interest(&mut publisher, &mut stayer);
    let burst: Vec<u8> =
        (0..JOBS).flat_map(|job| encode_pub("work", "", job.to_string().as_bytes())).collect();
    let mut leavers: Vec<Client> = (0..4).map(|_| connect()).collect();
    for has_limit in [true, false] {
        for leaver in &mut leavers {
            let sid = leaver.queue_subscribe("work", "group");
            if has_limit {
                leaver.unsubscribe_after(sid, 1);
            }
            leaver.flush();
            publisher.send(&burst);
            let mut jobs = Vec::new();
            if !has_limit {
                jobs.push(leaver.message());
                leaver.unsubscribe(sid);
            }
            publisher.flush();
            leaver.unsubscribe(sid);
            leaver.flush();
            jobs.extend(leaver.take_all());
            assert!(!has_limit || jobs.len() <= 1, "the limit is exceeded");
            await_interest(&mut publisher, &mut stayer);
            let (copies, rest): (Vec<_>, Vec<_>) =
                stayer.take_all().into_iter().partition(|message| message.sid == plain);
            let numbers = copies.iter().map(|copy| copy.text().parse::<usize>().unwrap());
            assert!(numbers.eq(0..JOBS), "{} copies, limit: {has_limit}", copies.len());
            assert_eq!(jobs.len() + rest.len(), JOBS, "limit: {has_limit}");
        }
    }
}

/// A shard cannot pass on what its member refuses, because the nats-server's plain subscriber would
/// get it twice. So the publisher's shard must not pick such a member, but only for what it denies.
#[test]
fn member_with_a_deny_rule_beside_a_nats_server_loses_no_job_and_keeps_its_share() {
    const JOBS: usize = 2000;
    let config = |denied: &str| {
        format!(
            "accounts {{
                A {{
                    users: [
                        {{user: all, password: p}},
                        {{user: own, password: p, permissions: {{subscribe: {{deny: {denied}}}}}}},
                    ]
                    exports: [{{stream: 'work.*'}}]
                }}
                B {{
                    users: [
                        {{user: far, password: p, permissions: {{subscribe: {{deny: b.{denied}}}}}}},
                    ]
                    imports: [{{stream: {{account: A, subject: 'work.*'}}, prefix: b}}]
                }}
            }}"
        )
    };
    let layout = Layout(vec![Kind::Ringmesh { shards: 4 }, Kind::NatsServer]);
    for (user, filter) in [("own", "work.*"), ("far", "b.work.*")] {
        let mut cluster = Plan::new(&layout).top(&config("work.one")).start();
        let login = |node, user| cluster.client_with(node, &credentials(user, "p"));
        let (mut publisher, mut stayer) = (login(0, "all"), login(1, "all"));
        let plain = stayer.subscribe("work.*");
        stayer.queue_subscribe("work.*", "group");
        await_interest(&mut publisher, &mut stayer);
        let mut members: Vec<Client> = (0..4).map(|_| login(0, user)).collect();
        for member in &mut members {
            member.queue_subscribe(filter, "group");
            member.flush();
        }
        // The numbers of jobs that each of `members` gets.
        let mut shares = |subject: &str, members: &mut [Client]| {
            (0..JOBS).for_each(|_| publisher.publish(subject, ""));
            await_interest(&mut publisher, &mut stayer);
            let (copies, rest): (Vec<_>, Vec<_>) =
                stayer.take_all().into_iter().partition(|message| message.sid == plain);
            let take = |member: &mut Client| {
                member.flush();
                member.take_all().len()
            };
            let shares: Vec<usize> = members.iter_mut().map(take).collect();
            assert_eq!(copies.len(), JOBS, "{user}, {subject}");
            assert_eq!(shares.iter().sum::<usize>() + rest.len(), JOBS, "{user}, {subject}");
            shares
        };
        assert_eq!(shares("work.one", &mut members), [0; 4], "{user}");
        assert!(!shares("work.two", &mut members).contains(&0), "{user}");

        // The reload ends these subscriptions, which shows when it has reached each member.
        for member in &mut members {
            member.subscribe(&filter.replace('*', "two"));
            member.flush();
        }
        cluster.reload(0, |plan| plan.top = config("work.two"));
        for member in &mut members {
            assert!(matches!(member.next_event(), Event::Error(_)));
            member.flush();
        }
        assert_eq!(shares("work.two", &mut members), [0; 4], "{user}");
        assert!(!shares("work.one", &mut members).contains(&0), "{user}");

        // A member with another filter and no deny list makes its shard eligible again.
        let mut others: Vec<Client> =
            (0..4).map(|_| cluster.client_with(0, &credentials("all", "p"))).collect();
        for other in &mut others {
            other.queue_subscribe("work.two", "group");
            other.flush();
        }
        assert!(!shares("work.two", &mut others).contains(&0), "{user}");
    }
}

/// The publisher's server knows no permissions of other servers' members. So the job must search
/// the shards of the server that gets it, and then go back, but not back and forth for ever.
#[test]
fn job_from_a_route_finds_the_member_that_may_have_it() {
    const JOBS: usize = 500;
    let layout = Layout(vec![Kind::Ringmesh { shards: 4 }; 2]);
    let users = "authorization { users: [
        {user: all, password: p}, {user: some, password: p, permissions: {subscribe: {deny: work.one}}}
    ] }";
    let cluster = Plan::new(&layout).top(users).start();
    let login = |node, user| cluster.client_with(node, &credentials(user, "p"));
    let join = |node, user| {
        let mut member = login(node, user);
        member.queue_subscribe("work.*", "group");
        member.flush();
        member
    };
    let mut denied: Vec<Client> = (0..8).map(|at| join(at % 2, "some")).collect();
    // An auto-unsubscribe limit must not hide a deny list.
    for member in &mut denied[2..] {
        member.unsubscribe_after(1, 1);
        member.flush();
    }
    let mut publisher = login(1, "all");
    for node in [0, 1] {
        let mut member = join(node, "all");
        denied.iter_mut().for_each(|other| await_interest(&mut publisher, other));
        await_interest(&mut publisher, &mut member);
        (0..JOBS).for_each(|_| publisher.publish("work.one", ""));
        assert_eq!(member.messages(JOBS).len(), JOBS);
        member.unsubscribe(1);
        member.flush();
    }

    let received = || cluster.varz(0)["in_msgs"].as_u64().unwrap();
    let before = received();
    (0..JOBS).for_each(|_| publisher.publish("work.one", ""));
    for _ in 0..20 {
        await_interest(&mut publisher, &mut denied[0]);
    }
    assert!(received() - before < 4 * JOBS as u64, "a job that nobody may have keeps circling");
}
