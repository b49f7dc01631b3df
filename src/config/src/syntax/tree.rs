//! The configuration syntax tree, with source positions.
//!
//! A [`Node`] is a serde deserializer whose errors carry its position. [`digest`] computes the hash
//! that `-t` and /varz report, which equals nats-server's for the same file.
//!
//! Invariant: a tree is at most [`DEPTH_MAX`](super::parser::DEPTH_MAX) levels deep, so recursion
//! over it is bounded.

use std::collections::BTreeMap;
use std::fmt;
use std::fmt::Write as _;
use std::sync::Arc;

use data_encoding::HEXLOWER;
use jiff::civil::DateTime;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{self, Deserializer, IntoDeserializer, Visitor};
use sha2::{Digest as _, Sha256};

use crate::redact::redact;

/// A source position. A map entry has the position of its key.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{file}:{line}:{column}")]
pub(crate) struct Position {
    pub(crate) file: Arc<str>,
    pub(crate) line: u32,
    pub(crate) column: u32,
}

/// A value with its position.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) value: Value,
    pub(crate) position: Position,
    /// Rank in the order of definition, so that a walk can follow the file.
    pub(crate) order: usize,
    /// Whether the key is referenced as a variable, in which case it is not reported as an unknown
    /// field.
    pub(crate) used: bool,
    /// The variable that the value comes from.
    pub(crate) variable: Option<Arc<str>>,
    /// The earlier values of the same key in the same block.
    pub(crate) replaced: Vec<Self>,
}

/// A map sorted by key.
///
/// Most blocks have two or three keys, and a B-tree allocates room for eleven. Without the box, a
/// file with thousands of users would take tens of megabytes for empty slots.
pub(crate) type Map = BTreeMap<String, Box<Node>>;

/// A value that a configuration can hold.
#[derive(Clone, Debug)]
pub(crate) enum Value {
    Text(String),
    Integer(i64),
    Float(f64),
    Bool(bool),
    Date(DateTime),
    Array(Vec<Node>),
    Map(Map),
}

impl Value {
    pub(crate) const fn kind(&self) -> ValueKind {
        match self {
            Self::Text(_) => ValueKind::String,
            Self::Integer(_) => ValueKind::Number,
            Self::Float(_) => ValueKind::Decimal,
            Self::Bool(_) => ValueKind::Boolean,
            Self::Date(_) => ValueKind::Date,
            Self::Array(_) => ValueKind::List,
            Self::Map(_) => ValueKind::Block,
        }
    }

    /// Whether two values are equal, apart from their positions.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        let [own, other] = [self, other].map(|value| {
            let mut json = String::new();
            write_json(value, &mut json);
            json
        });
        own == other
    }
}

/// The type of a [`Value`]. It displays as error messages name it, with its article.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub(crate) enum ValueKind {
    #[display("a string")]
    String,
    #[display("a number")]
    Number,
    #[display("a decimal number")]
    Decimal,
    #[display("a boolean")]
    Boolean,
    #[display("a date")]
    Date,
    #[display("a list")]
    List,
    #[display("a block")]
    Block,
}

/// The value for an error message. A list or a block may hold passwords, so only its type shows.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => f.write_str(&redact(text)),
            Self::Integer(number) => write!(f, "{number}"),
            Self::Float(number) => write!(f, "{number}"),
            Self::Bool(boolean) => write!(f, "{boolean}"),
            Self::Date(date) => write!(f, "{} {} +0000 UTC", date.date(), date.time()),
            Self::Array(_) | Self::Map(_) => self.kind().fmt(f),
        }
    }
}

impl Node {
    pub(crate) const fn new(value: Value, position: Position, order: usize) -> Self {
        Self { value, position, order, used: false, variable: None, replaced: Vec::new() }
    }

    /// Entries of a map in the order of the file; empty for other values.
    pub(crate) fn entries(&self) -> Vec<(&String, &Self)> {
        match &self.value {
            Value::Map(map) => in_file_order(map),
            _ => Vec::new(),
        }
    }

    /// The items of a list. Any other value stands for a list of one.
    pub(crate) fn items(&self) -> &[Self] {
        if let Value::Array(items) = &self.value { items } else { std::slice::from_ref(self) }
    }

    /// An error at this node's position.
    pub(crate) fn error(&self, text: impl Into<String>) -> ConfigError {
        ConfigError { position: Some(self.position.clone()), text: text.into() }
    }

    /// A warning at this node's position that nats-server does not have.
    pub(crate) fn warning(&self, text: &str) -> ConfigError {
        self.error(format!("warning: {text}"))
    }

    /// An error that names the kind of the value, after what was `expected`.
    pub(crate) fn wrong_kind(&self, expected: &str) -> ConfigError {
        self.error(format!("{expected}, got {}", self.value.kind()))
    }

    /// An error that shows the value, after what was `expected`.
    pub(crate) fn wrong_value(&self, expected: &str) -> ConfigError {
        self.error(format!("{expected}, got {}", self.value))
    }

    /// The error for a value of the wrong type, with a remedy if there is an obvious one.
    pub(crate) fn not_a(&self, expected: ValueKind) -> ConfigError {
        let found = self.value.kind();
        if let (Some(variable), ValueKind::List) = (&self.variable, found) {
            return self.error(format!(
                "expected {expected}, got a list from ${variable}: if its commas are part of the \
                 value, put the value in quotes"
            ));
        }
        let is_digit = |c: char| c.is_ascii_digit();
        let is_quoted_number =
            matches!(&self.value, Value::Text(text) if text.starts_with(is_digit));
        let remedy = match (expected, found) {
            (ValueKind::Number, _) if is_quoted_number => {
                ": write a whole number without quotes, such as 4222 or 64MB"
            }
            (ValueKind::String, ValueKind::List | ValueKind::Block) => "",
            // The lexer takes an unquoted password such as `1234` or `yes` for another type.
            (ValueKind::String, _) => ": put the value in quotes",
            (ValueKind::Number, ValueKind::Decimal) => ": use a whole number",
            (ValueKind::Boolean, _) => ": write true or false, without quotes",
            (ValueKind::List, _) => ": enclose the values in [ ]",
            _ => "",
        };
        self.error(format!("expected {expected}, got {found}{remedy}"))
    }

    /// Sets the position recursively.
    pub(crate) fn set_position(&mut self, position: &Position) {
        self.position.clone_from(position);
        self.replaced.iter_mut().for_each(|earlier| earlier.set_position(position));
        match &mut self.value {
            Value::Array(items) => items.iter_mut().for_each(|item| item.set_position(position)),
            Value::Map(map) => map.values_mut().for_each(|item| item.set_position(position)),
            Value::Text(_)
            | Value::Integer(_)
            | Value::Float(_)
            | Value::Bool(_)
            | Value::Date(_) => {}
        }
    }

    /// Number of nodes and levels of this value, itself included.
    pub(crate) fn extent(&self) -> Extent {
        let mut extent = Extent { nodes: 1, levels: 1 };
        let mut add = |child: &Self| {
            let below = child.extent();
            extent.nodes = extent.nodes.saturating_add(below.nodes);
            extent.levels = extent.levels.max(below.levels + 1);
        };
        self.replaced.iter().for_each(&mut add);
        match &self.value {
            Value::Array(items) => items.iter().for_each(&mut add),
            Value::Map(map) => map.values().for_each(|child| add(child)),
            Value::Text(_)
            | Value::Integer(_)
            | Value::Float(_)
            | Value::Bool(_)
            | Value::Date(_) => {}
        }
        extent
    }
}

/// How large a value is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) nodes: usize,
    pub(crate) levels: usize,
}

/// Sets a key. The new node remembers the values that it replaces.
pub(crate) fn insert(map: &mut Map, key: String, mut node: Node) {
    if let Some(mut earlier) = map.remove(&key) {
        let mut replaced = std::mem::take(&mut earlier.replaced);
        replaced.push(*earlier);
        replaced.append(&mut node.replaced);
        node.replaced = replaced;
    }
    map.insert(key, Box::new(node));
}

pub(crate) fn in_file_order(map: &Map) -> Vec<(&String, &Node)> {
    let mut entries: Vec<_> = map.iter().map(|(key, node)| (key, &**node)).collect();
    entries.sort_by_key(|(_, node)| node.order);
    entries
}

/// An error about one value, with its position as far as known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfigError {
    position: Option<Position>,
    text: String,
}

impl ConfigError {
    /// An error without a position, for cases where nats-server reports none.
    pub(crate) fn without_position(text: impl Into<String>) -> Self {
        Self { position: None, text: text.into() }
    }

    /// The message for an error of the block at `position`.
    pub(crate) fn describe(position: Option<Position>, text: String) -> String {
        Self { position, text }.to_string()
    }

    /// Uses the position of `node`, unless the error already has a position.
    pub(crate) fn or_at(mut self, node: &Node) -> Self {
        self.position.get_or_insert_with(|| node.position.clone());
        self
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(position) = &self.position {
            write!(f, "{position}: ")?;
        }
        f.write_str(&self.text)
    }
}

impl std::error::Error for ConfigError {}

impl de::Error for ConfigError {
    fn custom<T: fmt::Display>(text: T) -> Self {
        Self { position: None, text: text.to_string() }
    }
}

macro_rules! deserialize_as {
    ($kind:ident, $value:pat => $visit:expr; $($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ConfigError> {
            match &self.value {
                $value => ($visit)(visitor),
                _ => Err(self.not_a(ValueKind::$kind)),
            }
            .map_err(|e: ConfigError| e.or_at(self))
        })*
    };
}

impl<'de> Deserializer<'de> for &'de Node {
    type Error = ConfigError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ConfigError> {
        match &self.value {
            Value::Text(text) => visitor.visit_borrowed_str(text),
            Value::Integer(number) => visitor.visit_i64(*number),
            Value::Float(number) => visitor.visit_f64(*number),
            Value::Bool(boolean) => visitor.visit_bool(*boolean),
            Value::Date(date) => visitor.visit_string(date.to_string()),
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::new(items.iter())),
            Value::Map(map) => {
                let entries = in_file_order(map).into_iter();
                visitor.visit_map(MapDeserializer::new(entries.map(|(key, node)| (&**key, node))))
            }
        }
        .map_err(|e: ConfigError| e.or_at(self))
    }

    deserialize_as! { Boolean, Value::Bool(b) => |v: V| v.visit_bool(*b); deserialize_bool }
    deserialize_as! { Number, Value::Integer(n) => |v: V| v.visit_i64(*n);
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64
    }
    deserialize_as! { Decimal, Value::Float(n) => |v: V| v.visit_f64(*n);
        deserialize_f32 deserialize_f64
    }
    deserialize_as! { String, Value::Text(text) => |v: V| v.visit_borrowed_str(text);
        deserialize_str deserialize_string deserialize_char
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ConfigError> {
        match &self.value {
            Value::Map(_) => self.deserialize_any(visitor),
            _ => Err(self.not_a(ValueKind::Block)),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ConfigError> {
        match &self.value {
            Value::Array(_) => self.deserialize_any(visitor),
            _ => Err(self.not_a(ValueKind::List)),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ConfigError> {
        visitor.visit_some(self)
    }

    serde::forward_to_deserialize_any! {
        bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct struct enum
        identifier ignored_any
    }
}

impl<'de> IntoDeserializer<'de, ConfigError> for &'de Node {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// `sha256:` and the hash of the tree as Go's JSON encoder would write it, with its newline.
pub(crate) fn digest(root: &Map) -> String {
    format!("sha256:{}", HEXLOWER.encode(&Sha256::digest(json(root) + "\n")))
}

/// The tree as JSON in one line, keys in order.
pub(crate) fn json(root: &Map) -> String {
    let mut json = String::new();
    write_map(root, &mut json);
    json
}

fn write_json(value: &Value, json: &mut String) {
    match value {
        Value::Text(text) => write_text(text, json),
        Value::Integer(number) => push(json, format_args!("{number}")),
        Value::Float(number) => write_float(*number, json),
        Value::Bool(boolean) => push(json, format_args!("{boolean}")),
        Value::Date(date) => push(json, format_args!("\"{}T{}Z\"", date.date(), date.time())),
        Value::Array(items) => {
            json.push('[');
            for (i, item) in items.iter().enumerate() {
                if i > 0 {
                    json.push(',');
                }
                write_json(&item.value, json);
            }
            json.push(']');
        }
        Value::Map(map) => write_map(map, json),
    }
}

fn write_map(map: &Map, json: &mut String) {
    json.push('{');
    for (i, (key, node)) in map.iter().enumerate() {
        if i > 0 {
            json.push(',');
        }
        write_text(key, json);
        json.push(':');
        write_json(&node.value, json);
    }
    json.push('}');
}

fn write_text(text: &str, json: &mut String) {
    let mut quoted = Vec::new();
    ringmesh_base::json::write(&mut quoted, text);
    // Go escapes the replacement characters that stand for invalid UTF-8.
    json.push_str(&String::from_utf8_lossy(&quoted).replace('\u{fffd}', r"\ufffd"));
}

/// Go writes very small and very large numbers with an exponent.
fn write_float(number: f64, json: &mut String) {
    let size = number.abs();
    if size == 0.0 || (1e-6..1e21).contains(&size) {
        push(json, format_args!("{number}"));
    } else if size < 1.0 {
        push(json, format_args!("{number:e}"));
    } else {
        json.push_str(&format!("{number:e}").replace('e', "e+"));
    }
}

fn push(text: &mut String, what: fmt::Arguments<'_>) {
    text.write_fmt(what).expect("writing to memory does not fail");
}
