//! Reads `mappings`, which rewrite the subjects of published messages.
//!
//! At the top level of the file they apply to the global account, and in an account's block to that
//! account. A source subject maps to one destination, or to several with weights in percent.

use ringmesh_auth::account::mapping::{Mapping, WeightedDestination};
use ringmesh_base::duration::quote;
use ringmesh_base::subject;
use ringmesh_base::subject::transform::Transform;

use crate::keys::{ConfigReader, decode};
use crate::syntax::tree::{ConfigError, Node, Value, ValueKind};

impl ConfigReader {
    /// Reads the mappings of an account, in the order of the file.
    pub(crate) fn mappings(&mut self, node: &Node) -> Vec<Mapping> {
        if !matches!(node.value, Value::Map(_)) {
            self.errors.push(node.not_a(ValueKind::Block));
            return Vec::new();
        }
        let mut mappings = Vec::new();
        // Any entry can also define a variable. If the file refers to an entry as `$name`, the
        // entry is marked `used`, and is not a mapping.
        for (source, entry) in node.entries().into_iter().filter(|(_, entry)| !entry.used) {
            if !subject::is_valid_filter(source.as_bytes()) {
                let text = format!("Subject {} is not a valid subject", quote(source));
                self.errors.push(node.error(text));
                continue;
            }
            mappings.extend(self.mapping(source, entry));
        }
        mappings
    }

    fn mapping(&mut self, source: &str, node: &Node) -> Option<Mapping> {
        let adding = format!("Error adding mapping for {}", quote(source));
        let all = match &node.value {
            Value::Text(subject) => {
                if let Err(reason) = Transform::new(source, subject) {
                    let text = format!("{adding} to {} : {reason}", quote(subject));
                    self.errors.push(node.error(text));
                    return None;
                }
                vec![WeightedDestination {
                    subject: subject.clone(),
                    weight: 100,
                    cluster: String::new(),
                }]
            }
            Value::Map(_) => self.take(destination(node)).into_iter().collect(),
            Value::Array(items) => {
                items.iter().filter_map(|item| self.take(destination(item))).collect()
            }
            Value::Integer(_) | Value::Float(_) | Value::Bool(_) | Value::Date(_) => {
                self.errors.push(node.error(NO_DESTINATION));
                return None;
            }
        };
        let mapping = Mapping::new(source, &all);
        self.take(mapping.map_err(|reason| node.error(format!("{adding} : {reason}"))))
    }
}

const NO_DESTINATION: &str = "Expected an entry for the mapping destination";

/// Reads one destination with its weight.
fn destination(node: &Node) -> Result<WeightedDestination, ConfigError> {
    if !matches!(node.value, Value::Map(_)) {
        return Err(node.error(NO_DESTINATION));
    }
    let mut subject = String::new();
    let mut weight = None;
    let mut cluster = String::new();
    for (key, value) in node.entries() {
        match key.to_lowercase().as_str() {
            "dest" | "destination" => subject = decode(value)?,
            "weight" => weight = Some(percent(value)?),
            "cluster" => cluster = decode(value)?,
            // The entry defines a variable.
            _ if value.used => {}
            _ => {
                let text = format!("Unknown field {} for mapping destination", quote(key));
                return Err(value.error(text));
            }
        }
    }
    let missing = || format!("Missing weight for mapping destination {}", quote(&subject));
    let weight = weight.ok_or_else(|| node.error(missing()))?;
    Ok(WeightedDestination { subject, weight, cluster })
}

/// Reads `20`, `"20"` or `"20%"`.
fn percent(node: &Node) -> Result<u8, ConfigError> {
    let number = match &node.value {
        Value::Integer(number) => Ok(*number),
        Value::Text(text) => text.strip_suffix('%').unwrap_or(text).parse().map_err(|_| {
            node.error(format!("Invalid weight {} for mapping destination", quote(text)))
        }),
        other => Err(node.error(format!("Unknown entry type for weight of {other}"))),
    }?;
    u8::try_from(number)
        .ok()
        .filter(|weight| *weight <= 100)
        .ok_or_else(|| node.error(format!("Invalid weight {number} for mapping destination")))
}
