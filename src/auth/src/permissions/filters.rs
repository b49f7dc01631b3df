//! The entries of one allow or deny list, as a trie of subject tokens.
//!
//! A list can have thousands of entries, and is searched while a shard handles a message. A search
//! therefore follows the subject's tokens instead of trying each entry. With the entries `a.b`,
//! `a.*` and `c.>`, a search for `a.b` visits `a`, and then both `b` and `*`, and never looks below
//! `c`.
//!
//! Searching and dropping the trie are recursive. That is safe because a [`Subject`] has a bounded
//! number of tokens.
//!
//! Tenants choose the entries and the subjects, so a search reports its cost with `work::incur`.
//! The shard charges that cost to the connection that it is serving.

use memchr::memchr;
use ringmesh_base::subject::Subject;
use ringmesh_base::work;

/// The entries of one list.
#[derive(Clone, Debug, Default)]
pub(super) struct Filters {
    root: Node,
}

#[derive(Clone, Debug, Default)]
struct Node {
    /// Sorted by token. Most nodes have one child, for which a map would allocate a kilobyte.
    literals: Vec<Literal>,
    /// The `*` child.
    any: Option<Box<Self>>,
    /// Entries that end here.
    ends: Ends,
    /// Entries that end with `>` here.
    rest: Ends,
}

/// The child for a literal token.
#[derive(Clone, Debug)]
struct Literal {
    token: Box<[u8]>,
    child: Node,
}

/// The entries that have the same subject. An entry is *plain* if it names no queue group: `jobs.*`
/// is plain, and `jobs.* workers` is not.
#[derive(Clone, Debug, Default)]
struct Ends {
    /// Whether one of the entries is plain.
    plain: bool,
    /// The queue groups of the other entries, which may have wildcards.
    queues: Vec<Box<[u8]>>,
}

/// Which entries match.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Found {
    /// Whether an entry without a queue group matches.
    pub(super) plain: bool,
    /// Whether an entry with any queue group matches. Set only if the search has a queue group.
    pub(super) has_queues: bool,
    /// Whether an entry matches both the subject and the search's queue group.
    pub(super) names_queue: bool,
}

impl Found {
    /// The verdict of an allow list. If any entry for the subject names a queue group, a queue
    /// subscriber must be in one of the named groups, even if another entry allows the subject
    /// without a group.
    pub(super) const fn allows(self) -> bool {
        if self.has_queues { self.names_queue } else { self.plain }
    }

    /// The verdict of a deny list. A plain entry applies to all queue groups.
    pub(super) const fn denies(self) -> bool {
        self.plain || self.names_queue
    }
}

#[derive(Clone, Copy)]
struct Search<'a> {
    queue: Option<&'a [u8]>,
    mode: Mode,
}

/// How a search treats wildcards.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// The wildcards of the subject are ordinary tokens.
    Literal,
    /// The subject is a filter, and an entry must match everything that the filter matches.
    Covering,
}

impl Filters {
    /// Entries are a subject, or a subject and a queue group.
    pub(super) fn new(entries: &[String]) -> Self {
        let mut filters = Self::default();
        // Sort the entries by token, so that each new child is appended.
        let mut entries: Vec<_> = entries.iter().filter_map(|entry| parse(entry)).collect();
        let is_dot = |byte: &u8| *byte == b'.';
        entries.sort_by(|(one, _), (other, _)| one.split(is_dot).cmp(other.split(is_dot)));
        for (subject, queue) in entries {
            filters.root.add(subject, queue);
        }
        filters
    }

    /// Which entries match a subject that is taken literally.
    pub(super) fn find(&self, subject: &[u8], queue: Option<&[u8]>) -> Found {
        self.search(subject, Search { queue, mode: Mode::Literal })
    }

    /// Which entries match everything that a filter matches.
    pub(super) fn find_covering(&self, filter: &[u8], queue: Option<&[u8]>) -> Found {
        self.search(filter, Search { queue, mode: Mode::Covering })
    }

    fn search(&self, subject: &[u8], search: Search<'_>) -> Found {
        let mut found = Found::default();
        self.root.find(Some(subject), search, &mut found);
        // A subject with an empty token matches nothing. We check this last, because most searches
        // of a deny list find nothing anyway.
        if found != Found::default() && subject.split(|byte| *byte == b'.').any(<[u8]>::is_empty) {
            return Found::default();
        }
        found
    }
}

/// Splits an entry into subject and queue group; `None` if no message can have such a subject.
fn parse(entry: &str) -> Option<(&Subject, Option<&[u8]>)> {
    let mut words = entry.split_ascii_whitespace().map(str::as_bytes);
    Some((Subject::new(words.next()?).ok()?, words.next()))
}

impl Node {
    fn position(&self, token: &[u8]) -> Result<usize, usize> {
        self.literals.binary_search_by(|literal| (*literal.token).cmp(token))
    }

    fn child(&mut self, token: &[u8]) -> &mut Self {
        let index = self.position(token).unwrap_or_else(|index| {
            if self.literals.is_empty() {
                self.literals.reserve_exact(1);
            }
            self.literals.insert(index, Literal { token: token.into(), child: Self::default() });
            index
        });
        &mut self.literals[index].child
    }

    fn add(&mut self, subject: &Subject, queue: Option<&[u8]>) {
        let mut node = self;
        let mut left = Some(subject.as_bytes());
        while let Some(subject) = left {
            let (token, tail) = split(subject);
            left = tail;
            node = match token {
                b">" if left.is_none() => return node.rest.add(queue),
                b"*" => node.any.get_or_insert_default(),
                _literal => node.child(token),
            };
        }
        node.ends.add(queue);
    }

    /// Records in `found` which entries at and below this node match. `subject` has the tokens that
    /// are left, and is `None` after the last token.
    fn find(&self, subject: Option<&[u8]>, search: Search<'_>, found: &mut Found) {
        let Some(subject) = subject else { return self.ends.note(search.queue, found) };
        work::incur(work::NODE);
        self.rest.note(search.queue, found);
        let (token, tail) = split(subject);
        // A `*` entry does not cover a final `>`, which also matches more than one token.
        let is_rest = search.mode == Mode::Covering && token == b">" && tail.is_none();
        if !is_rest && let Some(any) = &self.any {
            any.find(tail, search, found);
        }
        if let Ok(index) = self.position(token) {
            self.literals[index].child.find(tail, search, found);
        }
    }
}

impl Ends {
    fn add(&mut self, queue: Option<&[u8]>) {
        match queue {
            Some(queue) => self.queues.push(queue.into()),
            None => self.plain = true,
        }
    }

    /// Records in `found` that these entries match the subject, and whether one of them also
    /// matches `queue`, the queue group of the search.
    fn note(&self, queue: Option<&[u8]>, found: &mut Found) {
        found.plain |= self.plain;
        if let Some(queue) = queue {
            work::incur(self.queues.len() as u64 * work::bytes(queue.len() as u64 + 32));
            found.has_queues |= !self.queues.is_empty();
            found.names_queue |= self.queues.iter().any(|own| covers(own, queue));
        }
    }
}

fn split(subject: &[u8]) -> (&[u8], Option<&[u8]>) {
    match memchr(b'.', subject) {
        Some(dot) => (&subject[..dot], Some(&subject[dot + 1..])),
        None => (subject, None),
    }
}

/// Whether `filter` covers `other`. Unlike [`covers`](ringmesh_base::subject::covers), it treats a
/// non-final `>` as a literal, so it works for any queue group name.
pub(super) fn covers(mut filter: &[u8], mut other: &[u8]) -> bool {
    loop {
        match (split(filter), split(other)) {
            ((b">", None), _) => return true,
            ((b"*", _), (b">", None)) => return false,
            ((token, _), (theirs, _)) if token != b"*" && token != theirs => return false,
            ((_, Some(rest)), (_, Some(their_rest))) => (filter, other) = (rest, their_rest),
            ((_, rest), (_, their_rest)) => return rest.is_none() && their_rest.is_none(),
        }
    }
}
