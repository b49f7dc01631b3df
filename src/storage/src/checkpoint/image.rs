//! What the manifest holds for a partition, and the edits in which the manifest's file stores it.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::cow_map::{Change, CowMap, Key};

/// A partition's state at its last checkpoint: a key-value map, which is the result of all its
/// edits. By convention the first byte of a key names the module that owns it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Image {
    /// The few keys that do not begin with [`TABLE`].
    pub(crate) fields: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The partition's table, without that first byte. It shares its memory with the live table.
    pub(crate) table: CowMap,
}

/// A change to an [`Image`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Edit {
    Put(Vec<u8>, Vec<u8>),
    /// Appends to a value, creating it.
    Extend(Vec<u8>, Vec<u8>),
    Delete(Vec<u8>),
    /// No longer written, but existing manifests can have it.
    DeletePrefix(Vec<u8>),
}

impl Image {
    pub(crate) fn apply(&mut self, edit: Edit) {
        let is_table = |key: &[u8]| key.first() == Some(&TABLE);
        let Self { fields, table } = self;
        match edit {
            Edit::Put(key, value) if is_table(&key) => {
                drop(table.set(&key[1..], Some(value.into())))
            }
            Edit::Put(key, value) => drop(fields.insert(key, value)),
            Edit::Extend(key, bytes) if is_table(&key) => drop(table.extend(&key[1..], &bytes)),
            Edit::Extend(key, bytes) => fields.entry(key).or_default().extend(bytes),
            Edit::Delete(key) if is_table(&key) => drop(table.set(&key[1..], None)),
            Edit::Delete(key) => drop(fields.remove(&key)),
            // The only prefix that was ever deleted is the whole table's.
            Edit::DeletePrefix(_) => *table = CowMap::default(),
        }
    }

    /// The edits that create the image.
    pub(crate) fn into_edits(self) -> impl Iterator<Item = Edit> {
        let mut after: Option<Key> = None;
        let table = std::iter::from_fn(move || {
            let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let (key, value) = self.table.iter_from(from).next()?;
            after = Some(key.clone());
            Some(Edit::Put(table_key(key), value.to_vec()))
        });
        self.fields.into_iter().map(|(key, value)| Edit::Put(key, value)).chain(table)
    }

    /// About how many bytes those edits take in the manifest.
    pub(crate) fn encoded_bytes(&self) -> usize {
        let fields: usize = self.fields.iter().map(|(key, value)| key.len() + value.len()).sum();
        fields + self.table.bytes() + EDIT_OVERHEAD * (self.fields.len() + self.table.len())
    }
}

impl Edit {
    /// The edit for a change of the table. If 20 bytes were appended to a value of 10,000 bytes, it
    /// has only those 20.
    pub(crate) fn of_table(Change { key, old, new }: Change<'_>) -> Self {
        let key = table_key(key);
        let Some(new) = new else { return Self::Delete(key) };
        match old.and_then(|old| new.strip_prefix(old)) {
            Some(appended) => Self::Extend(key, appended.to_vec()),
            None => Self::Put(key, new.to_vec()),
        }
    }

    /// The bytes of its key and value.
    pub(crate) const fn size(&self) -> usize {
        match self {
            Self::Put(key, value) | Self::Extend(key, value) => key.len() + value.len(),
            Self::Delete(key) | Self::DeletePrefix(key) => key.len(),
        }
    }
}

fn table_key(key: &[u8]) -> Vec<u8> {
    [&[TABLE], key].concat()
}

/// The first byte of the table's keys in the manifest.
const TABLE: u8 = b't';
/// The encoded kind of an edit, its two lengths, and [`TABLE`].
const EDIT_OVERHEAD: usize = 4;
