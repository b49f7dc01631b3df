//! The directory tree of a simulated disk.
//!
//! A change is durable once its directory is synced. A power failure keeps any subset of the other
//! changes, and loses everything below a directory whose own entry is lost.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::HALF;
use crate::sim::rng::Rng;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Node {
    Directory,
    File(u64),
}

#[derive(Default)]
pub(super) struct Namespace {
    /// The tree that a running process sees.
    visible: BTreeMap<PathBuf, Node>,
    /// The tree as of each directory's last sync.
    durable: BTreeMap<PathBuf, Node>,
    /// Changes that are not durable, by directory and in order.
    pending: BTreeMap<PathBuf, Vec<Change>>,
}

/// An atomic change. A rename both unlinks the old name and links the new name.
struct Change {
    unlink: Option<PathBuf>,
    link: Option<(PathBuf, Node)>,
}

impl Namespace {
    pub(super) fn file(&self, path: &Path) -> Option<u64> {
        self.visible.get(path).and_then(|node| node.file())
    }

    pub(super) fn is_directory(&self, path: &Path) -> bool {
        is_root(path) || self.visible.get(path) == Some(&Node::Directory)
    }

    /// `directory` and all below it, parents first.
    pub(super) fn tree<'a>(
        &'a self,
        directory: &'a Path,
    ) -> impl Iterator<Item = (&'a PathBuf, Node)> {
        let from = self.visible.range(directory.to_owned()..);
        from.take_while(move |(path, _)| path.starts_with(directory))
            .map(|(path, node)| (path, *node))
    }

    pub(super) fn list(&self, directory: &Path, directories: bool) -> Vec<String> {
        let is_wanted = |(path, node): &(&PathBuf, Node)| {
            path.parent() == Some(directory) && (*node == Node::Directory) == directories
        };
        let entries = self.tree(directory).filter(is_wanted);
        entries.filter_map(|(path, _)| Some(path.file_name()?.to_str()?.to_owned())).collect()
    }

    /// Creates the missing ancestors of `path`, and returns them.
    pub(super) fn create_parents<'a>(&mut self, path: &'a Path) -> Vec<&'a Path> {
        let missing: Vec<_> =
            path.ancestors().skip(1).filter(|ancestor| !self.is_directory(ancestor)).collect();
        for directory in missing.iter().rev() {
            self.link(directory, Node::Directory);
        }
        missing
    }

    pub(super) fn link(&mut self, path: &Path, node: Node) {
        self.change(path, Change { unlink: None, link: Some((path.to_owned(), node)) });
    }

    pub(super) fn unlink(&mut self, path: &Path) {
        self.change(path, Change { unlink: Some(path.to_owned()), link: None });
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path, file: u64) {
        assert_eq!(from.parent(), to.parent(), "a rename stays within its directory");
        let link = Some((to.to_owned(), Node::File(file)));
        self.change(to, Change { unlink: Some(from.to_owned()), link });
    }

    pub(super) fn sync(&mut self, directory: &Path) {
        for change in self.pending.remove(directory).unwrap_or_default() {
            // Look for the removal of a directory that has not been created again since.
            let is_directory = |path: &&PathBuf| self.durable.get(*path) == Some(&Node::Directory);
            let removed = change.unlink.as_ref().filter(is_directory);
            if let Some(removed) = removed.filter(|path| !self.visible.contains_key(*path)) {
                // The directory's entries must not reappear in a later directory of the same name.
                self.durable.retain(|path, _| !path.starts_with(removed));
                self.pending.retain(|path, _| !path.starts_with(removed));
            }
            change.apply(&mut self.durable);
        }
    }

    pub(super) fn lose_power(&mut self, rng: &mut Rng) {
        for change in std::mem::take(&mut self.pending).into_values().flatten() {
            if rng.happens(HALF) {
                change.apply(&mut self.durable);
            }
        }
        self.visible.clear();
        // Parents sort before their children, so this skips everything below a lost directory.
        for (path, node) in std::mem::take(&mut self.durable) {
            if self.is_directory(parent(&path)) {
                self.visible.insert(path, node);
            }
        }
        self.durable.clone_from(&self.visible);
    }

    /// The files that have a name, or may have one after a power failure.
    pub(super) fn reachable(&self) -> impl Iterator<Item = u64> {
        let pending = self
            .pending
            .values()
            .flatten()
            .filter_map(|change| change.link.as_ref().map(|(_, node)| node));
        self.durable.values().chain(pending).filter_map(|node| node.file())
    }

    fn change(&mut self, path: &Path, change: Change) {
        change.apply(&mut self.visible);
        self.pending.entry(parent(path).to_owned()).or_default().push(change);
    }
}

impl Node {
    pub(super) const fn file(self) -> Option<u64> {
        match self {
            Self::Directory => None,
            Self::File(file) => Some(file),
        }
    }
}

impl Change {
    fn apply(&self, names: &mut BTreeMap<PathBuf, Node>) {
        if let Some(path) = &self.unlink {
            names.remove(path);
        }
        names.extend(self.link.clone());
    }
}

pub(super) fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

fn is_root(path: &Path) -> bool {
    path.parent().is_none()
}
