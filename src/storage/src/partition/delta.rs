//! Tracks which keys of a partition's key-value table have changed, so that a checkpoint writes
//! only those keys. It writes them as edits to the manifest.
//!
//! Changes are relative to the last capture. If a value of 10,000 bytes has since been extended by
//! 20, only the 20 bytes are written. If a key has been created and deleted again, nothing is.

use std::collections::BTreeMap;

use super::table::{Key, Values};
use crate::checkpoint::{Edit, Image};

/// The first byte of the table's keys in the manifest.
const TABLE: u8 = b't';

/// The changes to a table since a capture.
#[derive(Debug, Default)]
pub(super) struct Delta {
    keys: BTreeMap<Key, Change>,
    /// The whole table was replaced, so the checkpoint must delete all stored keys and write the
    /// table anew.
    is_replaced: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// The capture does not have the key, so deleting it again leaves nothing to write.
    Created,
    Overwritten,
    /// The value had this length at the capture, and has only been appended to since.
    Extended(usize),
}

impl Delta {
    pub(super) fn replaced() -> Self {
        Self { keys: BTreeMap::new(), is_replaced: true }
    }

    /// Records that a key was set or deleted. `existed` and `exists` say whether the table had the
    /// key before, and has it now.
    pub(super) fn on_set(&mut self, key: &Key, existed: bool, exists: bool) {
        let first = if existed { Change::Overwritten } else { Change::Created };
        match self.keys.entry(Key::clone(key)).or_insert(first) {
            Change::Created if exists => {}
            Change::Created => drop(self.keys.remove(key)),
            change @ (Change::Overwritten | Change::Extended(_)) => *change = Change::Overwritten,
        }
    }

    /// Records that bytes were appended to a value. `len_before` is `None` if that created the key.
    pub(super) fn on_extend(&mut self, key: &Key, len_before: Option<usize>) {
        let first = len_before.map_or(Change::Created, Change::Extended);
        self.keys.entry(Key::clone(key)).or_insert(first);
    }

    /// Takes back the changes of an earlier capture whose checkpoint did not reach the manifest.
    /// Their values are written in full, because the manifest is older than that capture.
    pub(super) fn merge(&mut self, earlier: Self) {
        self.is_replaced |= earlier.is_replaced;
        self.keys.extend(earlier.keys.into_keys().map(|key| (key, Change::Overwritten)));
    }

    /// The edits that bring the manifest from the capture to the current `values`.
    pub(super) fn edits(&self, values: &Values) -> Vec<Edit> {
        let name = |key: &[u8]| [&[TABLE], key].concat();
        if self.is_replaced {
            let puts = values.iter().map(|(key, value)| Edit::Put(name(key), value.clone()));
            return std::iter::once(Edit::DeletePrefix(vec![TABLE])).chain(puts).collect();
        }
        let edits = self.keys.iter().map(|(key, change)| match (values.get(key), change) {
            (None, _) => Edit::Delete(name(key)),
            (Some(value), Change::Extended(len)) => Edit::Extend(name(key), value[*len..].to_vec()),
            (Some(value), Change::Created | Change::Overwritten) => {
                Edit::Put(name(key), value.clone())
            }
        });
        edits.collect()
    }
}

/// The table of a checkpoint.
pub(super) fn load_values(image: &Image) -> Values {
    let table = image.range(vec![TABLE]..vec![TABLE + 1]);
    table.map(|(key, value)| (key[1..].into(), value.clone())).collect()
}
