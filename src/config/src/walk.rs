//! The checks that apply to every key and value, in whichever block.
//!
//! They share one walk. With thousands of users the tree is larger than the CPU's cache, and a walk
//! costs more than its checks.

use std::collections::BTreeSet;

use crate::keys::ConfigReader;
use crate::repeats::{TOP, name_of};
use crate::syntax::tree::{ConfigError, Map, Node, Value, in_file_order};
use crate::unsupported::check_text;

/// Reports replacements and suspicious values to `reader`. Returns the errors for texts that
/// Ringmesh does not support.
pub(crate) fn check_all(reader: &mut ConfigReader, root: &Map) -> Vec<ConfigError> {
    let mut walk = Walk { reader, replacements: BTreeSet::new(), unsupported: Vec::new() };
    walk.block(TOP, root);
    walk.unsupported
}

struct Walk<'a> {
    reader: &'a mut ConfigReader,
    /// The replacements that have been reported.
    replacements: BTreeSet<String>,
    unsupported: Vec<ConfigError>,
}

impl Walk<'_> {
    fn block(&mut self, name: &str, map: &Map) {
        for (key, node) in in_file_order(map) {
            // The source of a mapping and the account of a preloaded JWT are keys.
            self.text(key, node);
            self.value(key, &name_of(name, key), node);
        }
    }

    fn value(&mut self, key: &str, name: &str, node: &Node) {
        self.reader.report_replacements(key, name, node, &mut self.replacements);
        self.reader.note_suspicious(key, name, node);
        match &node.value {
            Value::Text(text) => self.text(text, node),
            Value::Array(items) => items.iter().for_each(|item| self.value(key, name, item)),
            Value::Map(map) => self.block(name, map),
            Value::Integer(_) | Value::Float(_) | Value::Bool(_) | Value::Date(_) => {}
        }
    }

    fn text(&mut self, text: &str, node: &Node) {
        self.unsupported.extend(check_text(text).err().map(|why| node.error(why)));
    }
}
