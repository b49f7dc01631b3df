//! The subject trie.
//!
//! Nodes live in one slab, and all edges in one hash table keyed by parent and token. A node's size
//! is therefore independent of its fan-out, and a leaf is one cache line. The `*` and `>` children
//! have dedicated fields, so literal lookups never find them.
//!
//! The tokens that a filter shares with no other filter do not get a node each. They are stored as
//! the *tail* of the filter's last node. For example, `orders.eu.17.created` alone is one node,
//! `orders`, with the tail `eu.17.created`. Adding `orders.us` *expands* that node into `orders`
//! with two children: `us`, and `eu` with the tail `17.created`.
//!
//! Invariants: every node but the root has a member, a queue group or a child below it. A node with
//! a tail has no child.

use ringmesh_base::slot_index::SlotIndex;
use ringmesh_base::subject;
use slab::Slab;

use super::hashing::{self, Hashing, NIL, slot};
use super::members::Members;

/// A trie of filter tokens.
#[derive(Debug)]
pub(super) struct Trie {
    nodes: Slab<Node>,
    edges: SlotIndex<u32>,
}

/// One token of one or more filters.
#[derive(Debug)]
pub(super) struct Node {
    /// The token, followed by a dot and the tail if there is one.
    text: Text,
    token_len: u32,
    /// The plain subscriptions whose filter ends here.
    pub(super) plain: Members,
    /// The first of the queue groups of the filter that ends here, or `NIL`.
    pub(super) first_group: u32,
    parent: u32,
    /// The number of literal children. They are found through `Trie::edges`.
    literals: u32,
    /// The `*` child, or `NIL`.
    any_one: u32,
    /// The `>` child, or `NIL`.
    any_rest: u32,
}

/// Reusable buffers for a trie traversal.
#[derive(Debug, Default)]
pub(super) struct Walk {
    spans: Vec<TokenSpan>,
    /// The nodes still to visit, with their depth.
    stack: Vec<(u32, u32)>,
    /// Nodes that the last walk has visited.
    pub(super) visited: u64,
}

/// A token of the subject.
#[derive(Debug)]
struct TokenSpan {
    /// Computed on first use, because a token below a wildcard is never looked up.
    hash: Option<u64>,
    start: u32,
    end: u32,
}

/// A node's text. A short one, such as an inbox id of 22 characters, is stored inline.
#[derive(Debug)]
enum Text {
    Short { len: u8, bytes: [u8; TEXT_INLINE] },
    Long(Box<[u8]>),
}

impl Trie {
    pub(super) fn new() -> Self {
        let mut nodes = Slab::new();
        let root = nodes.insert(Node::new(NIL, b""));
        debug_assert_eq!(slot(root), ROOT);
        Self { nodes, edges: SlotIndex::default() }
    }

    pub(super) fn find(&self, hashing: &Hashing, filter: &[u8]) -> Option<u32> {
        let mut node = ROOT;
        let mut rest = Some(filter);
        while let Some((token, after)) = rest.map(split_token) {
            node = self.step(hashing, node, token)?;
            if let Some(tail) = self.node(node).tail() {
                return (after == Some(tail)).then_some(node);
            }
            rest = after;
        }
        Some(node)
    }

    pub(super) fn find_or_add(&mut self, hashing: &Hashing, filter: &[u8]) -> u32 {
        let mut node = ROOT;
        let mut rest = Some(filter);
        while let Some(text) = rest {
            let (token, after) = split_token(text);
            let Some(child) = self.step(hashing, node, token) else {
                return self.add(hashing, node, text);
            };
            node = match self.node(child).tail() {
                None => child,
                tail if tail == after => return child,
                Some(_) => self.expand(hashing, child),
            };
            rest = after;
        }
        node
    }

    /// Frees `node` and its ancestors while they are empty.
    pub(super) fn prune(&mut self, hashing: &Hashing, mut node: u32) {
        while node != ROOT && self.node(node).is_empty() {
            let parent = self.node(node).parent;
            self.unlink(hashing, parent, node);
            self.nodes.remove(node as usize);
            node = parent;
        }
        self.shrink();
    }

    pub(super) fn node_mut(&mut self, node: u32) -> &mut Node {
        &mut self.nodes[node as usize]
    }

    /// How many nodes there are, not counting the root.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        assert!(self.edges.len() < self.nodes.len(), "each node but the root has at most one edge");
        self.nodes.len() - 1
    }

    /// The memory of the nodes and edges, excluding long texts and member lists.
    #[cfg(test)]
    pub(super) fn heap_bytes(&self) -> usize {
        self.nodes.capacity() * size_of::<Option<Node>>() + self.edges.heap_bytes()
    }

    pub(super) fn node(&self, node: u32) -> &Node {
        &self.nodes[node as usize]
    }

    fn step(&self, hashing: &Hashing, node: u32, token: &[u8]) -> Option<u32> {
        let child = match token {
            b"*" => self.node(node).any_one,
            b">" => self.node(node).any_rest,
            literal => return self.literal(node, literal, hashing.bytes(literal)),
        };
        (child != NIL).then_some(child)
    }

    fn literal(&self, parent: u32, token: &[u8], token_hash: u64) -> Option<u32> {
        let hash = hashing::owned(parent, token_hash);
        self.edges.find(hash, |child| {
            let child = self.node(child);
            child.parent == parent && child.token() == token
        })
    }

    fn add(&mut self, hashing: &Hashing, parent: u32, text: &[u8]) -> u32 {
        // Every account has a small trie, so doubling would waste kilobytes per account.
        if self.nodes.len() == self.nodes.capacity() && self.nodes.len() < NODES_KEPT {
            self.nodes.reserve_exact(4 + self.nodes.len() / 8);
        }
        let child = slot(self.nodes.insert(Node::new(parent, text)));
        self.link(hashing, parent, child);
        child
    }

    /// Splits a node that has a tail. The node's token moves into a new parent, which is returned,
    /// and the first token of the tail becomes the node's token. The node keeps its slot, because
    /// its queue groups are indexed by that slot.
    fn expand(&mut self, hashing: &Hashing, node: u32) -> u32 {
        let parent = self.node(node).parent;
        self.unlink(hashing, parent, node);
        let text = std::mem::replace(&mut self.node_mut(node).text, Text::new(b""));
        let (token, tail) = split_token(text.as_slice());
        let inner = self.add(hashing, parent, token);
        let Node { text, token_len, .. } = Node::new(inner, tail.expect("the node has a tail"));
        let moved = self.node_mut(node);
        moved.text = text;
        moved.token_len = token_len;
        moved.parent = inner;
        self.link(hashing, inner, node);
        inner
    }

    fn link(&mut self, hashing: &Hashing, parent: u32, child: u32) {
        debug_assert!(self.node(parent).tail().is_none(), "a node with a tail has no child");
        match self.node(child).token() {
            b"*" => self.node_mut(parent).any_one = child,
            b">" => self.node_mut(parent).any_rest = child,
            literal => {
                let hash = hashing::owned(parent, hashing.bytes(literal));
                self.edges.insert(hash, child);
                self.node_mut(parent).literals += 1;
            }
        }
    }

    fn unlink(&mut self, hashing: &Hashing, parent: u32, child: u32) {
        match self.node(child).token() {
            b"*" => self.node_mut(parent).any_one = NIL,
            b">" => self.node_mut(parent).any_rest = NIL,
            literal => {
                let hash = hashing::owned(parent, hashing.bytes(literal));
                let had_edge = self.edges.remove(hash, child);
                debug_assert!(had_edge, "every literal node has an edge");
                self.node_mut(parent).literals -= 1;
            }
        }
    }

    /// Releases the storage of a large trie that has become empty.
    fn shrink(&mut self) {
        if self.nodes.len() == 1 && self.nodes.capacity() > NODES_KEPT {
            *self = Self::new();
        }
    }
}

impl Node {
    fn new(parent: u32, text: &[u8]) -> Self {
        let (token, _) = split_token(text);
        Self {
            text: Text::new(text),
            token_len: slot(token.len()),
            plain: Members::None,
            first_group: NIL,
            parent,
            literals: 0,
            any_one: NIL,
            any_rest: NIL,
        }
    }

    fn token(&self) -> &[u8] {
        &self.text.as_slice()[..self.token_len as usize]
    }

    /// The tokens that follow this node's token in the only filter that passes through the node.
    /// `None` if the node stores just one token.
    fn tail(&self) -> Option<&[u8]> {
        self.text.as_slice().get(self.token_len as usize + 1..)
    }

    fn is_empty(&self) -> bool {
        self.plain.as_slice().is_empty()
            && self.first_group == NIL
            && self.literals == 0
            && self.any_one == NIL
            && self.any_rest == NIL
    }
}

impl Walk {
    /// Visits each node whose filter matches `subject`, exactly once.
    ///
    /// Time is bounded by the number of nodes. The stack is bounded by the number of tokens, since
    /// each level defers at most one node.
    pub(super) fn run(
        &mut self,
        trie: &Trie,
        hashing: &Hashing,
        subject: &[u8],
        mut visit: impl FnMut(&Node),
    ) {
        self.visited = 0;
        if !self.begin(subject) {
            return;
        }
        self.stack.clear();
        self.stack.push((ROOT, 0));
        while let Some((at, depth)) = self.stack.pop() {
            self.visited += 1;
            let node = trie.node(at);
            let span = self.spans.get_mut(depth as usize);
            // The node's own token has matched on the way here. `span` is the subject's next token,
            // if there is one. A node with a tail matches if the tail matches the rest of the
            // subject. A node without a tail matches if the subject ends here.
            if let Some(tail) = node.tail() {
                if span.is_some_and(|span| matches(tail, &subject[span.start as usize..])) {
                    visit(node);
                }
                continue;
            }
            let Some(span) = span else {
                visit(node);
                continue;
            };
            if node.any_rest != NIL {
                visit(trie.node(node.any_rest));
            }
            if node.any_one != NIL {
                self.stack.push((node.any_one, depth + 1));
            }
            if node.literals > 0 {
                let token = &subject[span.start as usize..span.end as usize];
                let hash = *span.hash.get_or_insert_with(|| hashing.bytes(token));
                if let Some(child) = trie.literal(at, token, hash) {
                    self.stack.push((child, depth + 1));
                }
            }
        }
    }

    /// The hash of a token of the last walk's `subject`; `None` beyond its end.
    pub(super) fn token_hash(
        &mut self,
        hashing: &Hashing,
        subject: &[u8],
        index: usize,
    ) -> Option<u64> {
        let span = self.spans.get_mut(index)?;
        let token = &subject[span.start as usize..span.end as usize];
        Some(*span.hash.get_or_insert_with(|| hashing.bytes(token)))
    }

    /// The number of tokens of the last walk's subject.
    pub(super) const fn len(&self) -> usize {
        self.spans.len()
    }

    /// Tokenizes the subject. Returns `false`, and keeps no token, if one is empty.
    pub(super) fn begin(&mut self, subject: &[u8]) -> bool {
        self.spans.clear();
        let mut start = 0;
        loop {
            let rest = &subject[start..];
            let len = rest.iter().position(|&byte| byte == b'.').unwrap_or(rest.len());
            if len == 0 {
                self.spans.clear();
                return false;
            }
            let end = start + len;
            self.spans.push(TokenSpan { hash: None, start: slot(start), end: slot(end) });
            if end == subject.len() {
                return true;
            }
            start = end + 1;
        }
    }
}

impl Text {
    fn new(text: &[u8]) -> Self {
        let mut bytes = [0; TEXT_INLINE];
        match u8::try_from(text.len()) {
            Ok(len) if text.len() <= TEXT_INLINE => {
                bytes[..text.len()].copy_from_slice(text);
                Self::Short { len, bytes }
            }
            Ok(_) | Err(_) => Self::Long(text.into()),
        }
    }

    fn as_slice(&self) -> &[u8] {
        match self {
            Self::Short { len, bytes } => &bytes[..usize::from(*len)],
            Self::Long(text) => text,
        }
    }
}

/// Like [`subject::matches`] for a valid subject, but quicker if a literal filter matches.
pub(super) fn matches(filter: &[u8], subject: &[u8]) -> bool {
    filter == subject || subject::matches(filter, subject)
}

/// The first token of a filter, and the tokens after it if there are any.
fn split_token(filter: &[u8]) -> (&[u8], Option<&[u8]>) {
    match filter.iter().position(|&byte| byte == b'.') {
        Some(dot) => (&filter[..dot], Some(&filter[dot + 1..])),
        None => (filter, None),
    }
}

/// The root is the first node ever, and never freed.
const ROOT: u32 = 0;

/// The longest inline text.
const TEXT_INLINE: usize = 22;

/// An empty trie releases its storage only above this capacity.
const NODES_KEPT: usize = 1024;

const _: () = assert!(size_of::<Option<Node>>() <= 64, "an idle subscription is one cache line");
