//! Compares cached permission checks with a reference model.

use ringmesh_base::subject;
use ringmesh_base::subject::valid;

use super::*;

const USERS: usize = 6;

/// Users with one client each, and their rules.
struct Model {
    shard: Shard,
    rules: Vec<Rules>,
    slots: Vec<ConnSlot>,
    /// The subscriptions: each with its user, its filter and its queue group.
    subscriptions: Vec<(SubscriptionId, usize, String, Option<&'static str>)>,
}

fn pick<T: Copy>(random: &mut fastrand::Rng, of: &[T]) -> T {
    of[random.usize(..of.len())]
}

fn entry(random: &mut fastrand::Rng, tokens: &[&str]) -> String {
    let len = random.usize(1..=3);
    (0..len).map(|_| pick(random, tokens)).collect::<Vec<_>>().join(".")
}

/// A filter of a few tokens; `>` stands at the end only.
fn filter(random: &mut fastrand::Rng) -> String {
    let filter = entry(random, &["a", "b", "*"]);
    if random.bool() { filter } else { format!("{filter}.>") }
}

fn lists(random: &mut fastrand::Rng, queues: bool) -> Lists {
    let mut entry = || match random.u8(..4) {
        0 if queues => format!("{} {}", filter(random), pick(random, &["g", "h"])),
        _ => filter(random),
    };
    let deny = (0..2).map(|_| entry()).collect();
    let allow = (0..4).map(|_| filter(random)).collect();
    Lists { allow: if random.bool() { allow } else { Vec::new() }, deny }
}

fn has_match(entries: &[String], subject: &str, queue: Option<&str>) -> bool {
    entries.iter().any(|entry| {
        let (filter, own) = entry.split_once(' ').map_or((&**entry, None), |(f, q)| (f, Some(q)));
        (own.is_none() || own == queue) && subject::matches(filter.as_bytes(), subject.as_bytes())
    })
}

impl Model {
    fn new(random: &mut fastrand::Rng) -> Self {
        let mut model = Self {
            shard: Shard::new(random.u64(..)),
            rules: vec![Rules::default(); USERS],
            slots: Vec::new(),
            subscriptions: Vec::new(),
        };
        for user in 0..USERS {
            let link = Link::new(OwnedSocket::simulated(0), Time::ZERO, false);
            model.slots.push(ConnSlot::of(model.shard.links.insert(link)));
            model.reload(user, random);
        }
        model
    }

    /// Replaces a user's permissions and removes denied subscriptions, like a reload.
    fn reload(&mut self, user: usize, random: &mut fastrand::Rng) {
        let publish = lists(random, false);
        let subscribe = lists(random, true);
        self.rules[user] = Rules { publish, subscribe, responses: None };
        let permissions = Permissions::new(self.rules[user].clone());
        let mut guard = Guard::new(permissions.into(), Enforcement::Strict, Holding::default);
        self.subscriptions.retain(|(id, owner, filter, queue)| {
            let stays =
                *owner != user || guard.subscribe(filter.as_bytes(), queue.map(str::as_bytes));
            if !stays {
                self.shard.router.unsubscribe(*id);
            }
            stays
        });
        self.shard.links.at_mut(self.slots[user]).unwrap().guard = Some(Box::new(guard));
        self.shard.router.invalidate(AccountId::GLOBAL);
    }

    fn subscribe(&mut self, user: usize, random: &mut fastrand::Rng) {
        let filter = filter(random);
        let queue = pick(random, &[None, None, Some("g")]);
        let guard = self.shard.links.at_mut(self.slots[user]).unwrap().guard.as_mut().unwrap();
        if guard.subscribe(filter.as_bytes(), queue.map(str::as_bytes)) {
            let group = queue.map(str::as_bytes);
            let id = self.shard.add(self.slots[user], filter.as_bytes(), group);
            self.subscriptions.push((id, user, filter, queue));
        }
    }

    fn publish(&mut self, user: usize, subject: &str) {
        let Shard { router, links } = &mut self.shard;
        let slot = self.slots[user];
        let bytes = subject.as_bytes();
        let Lists { allow, deny } = &self.rules[user].publish;
        let may = (allow.is_empty() || has_match(allow, subject, None))
            && !has_match(deny, subject, None);
        let verdict = router.may_publish(links, slot, AccountId::GLOBAL, bytes);
        assert_eq!(verdict == Publishing::Allowed, may, "{subject} by {:?}", self.rules[user]);

        // No message has an empty subject.
        if bytes.is_empty() {
            return;
        }
        let wanted = |(_, user, filter, queue): &&(_, usize, String, Option<&str>)| {
            subject::matches(filter.as_bytes(), bytes)
                && !has_match(&self.rules[*user].subscribe.deny, subject, *queue)
        };
        let (plain, grouped): (Vec<_>, Vec<_>) =
            self.subscriptions.iter().filter(wanted).partition(|entry| entry.3.is_none());
        let before: Vec<u64> = links.iter().map(|(_, link)| link.out_msgs).collect();
        let message = Message { subject: valid::subject(bytes), ..message(Origin::Internal) };
        let delivery = router.publish(links, &message).delivery;
        let expected = plain.len() + usize::from(!grouped.is_empty());
        assert_eq!(delivery.local as usize, expected, "{subject}");
        for (user, (_, link)) in links.iter().enumerate() {
            let count = |list: &[&(_, usize, _, _)]| {
                list.iter().filter(|entry| entry.1 == user).count() as u64
            };
            let got = link.out_msgs - before[user];
            let least = count(&plain);
            let most = count(&plain) + count(&grouped).min(1);
            assert!((least..=most).contains(&got), "user {user} got {got} on {subject}");
        }
    }
}

#[test]
fn cached_permissions_match_the_model() {
    for seed in ringmesh_ring::sim::seeds(0..100) {
        let random = &mut fastrand::Rng::with_seed(seed);
        let mut model = Model::new(random);
        let subjects: Vec<String> = (0..8).map(|_| entry(random, &["a", "b", "c", ""])).collect();
        for _ in 0..400 {
            let user = random.usize(..USERS);
            match random.u8(..50) {
                0 => model.reload(user, random),
                1 | 2 => model.subscribe(user, random),
                _ => model.publish(user, random.choice(&subjects).unwrap()),
            }
        }
    }
}
