//! Parses tokens into a tree, resolving variables and includes.
//!
//! Files and the environment are read through [`Inputs`], which tests substitute.
//!
//! Invariant: the tree has at most [`DEPTH_MAX`] levels, and a size in proportion to its files.
//! Exponential variable expansion and recursive includes fail with an error.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::sync::Arc;

use jiff::civil::DateTime;
use ringmesh_base::files::{decode_text, os_error};

use super::TYPOGRAPHIC_QUOTES;
use super::lexer::{LexError, Lexer, Spanned, Token};
use super::tree::{Map, Node, Position, Value, insert};

/// Maximum nesting depth. Real configurations stay below ten.
pub(crate) const DEPTH_MAX: usize = 100;

/// The nodes that any configuration may expand to. Thirty variables that each use the previous
/// variable twice would otherwise give a billion.
const NODES_BASE: usize = 1_000_000;

/// The further nodes for each byte of the files. A user whose line has 60 bytes can refer to
/// permissions with 240 subjects, however many users there are.
const NODES_PER_BYTE: usize = 4;

/// Maximum nesting of includes and environment variables. Only a cycle goes that deep.
const SOURCES_MAX: usize = 32;

/// Largest configuration file, in bytes. A file with a million users is smaller.
const FILE_SIZE_MAX: u64 = 256 << 20;

/// Access to files and environment variables.
#[derive(derive_more::Debug)]
#[debug("Inputs")]
pub(crate) struct Inputs<'a> {
    pub(crate) read_file: &'a dyn Fn(&str) -> Result<Vec<u8>, String>,
    pub(crate) variable: &'a dyn Fn(&str) -> Option<String>,
}

/// Reads a file; the error is worded as Go's.
pub(crate) fn read_file(path: &str) -> Result<Vec<u8>, String> {
    let file = std::fs::File::open(path).map_err(|e| format!("open {path}: {}", os_error(&e)))?;
    let mut bytes = Vec::new();
    match file.take(FILE_SIZE_MAX + 1).read_to_end(&mut bytes) {
        Ok(read) if read as u64 > FILE_SIZE_MAX => {
            Err(format!("read {path}: file too large, at most {FILE_SIZE_MAX} bytes"))
        }
        Ok(_) => Ok(bytes),
        Err(e) => Err(format!("read {path}: {}", os_error(&e))),
    }
}

/// Parses the file `path` and all it includes.
pub(crate) fn parse_file(path: &str, inputs: &Inputs<'_>) -> Result<Map, String> {
    let mut budget = Budget {
        nodes: 0,
        files: BTreeSet::new(),
        nodes_max: NODES_BASE,
        sources: 0,
        variables: Vec::new(),
        inputs,
    };
    parse_included(path, &mut budget, 0)
}

fn parse_included(path: &str, budget: &mut Budget<'_>, depth: usize) -> Result<Map, String> {
    let bytes = (budget.inputs.read_file)(path)?;
    // `cat` leaves the byte order mark of each part at the beginning of a line.
    let text = decode_text(&bytes).replace("\n\u{feff}", "\n");
    if budget.files.insert(path.to_owned()) {
        budget.nodes_max += text.len() * NODES_PER_BYTE;
    }
    let parsed =
        budget.enter_source(|budget| Parser::new(text.as_bytes(), path, depth, budget).run());
    parsed.map_err(|error| {
        if !text.contains('\0') {
            return error;
        }
        format!(
            "{error}: {path} has NUL bytes, as UTF-16 without a byte order mark does: save it as \
             UTF-8"
        )
    })
}

/// The limits and the state that all files of one configuration share.
struct Budget<'a> {
    nodes: usize,
    nodes_max: usize,
    /// The files that have raised `nodes_max`. A file that is included again does not.
    files: BTreeSet<String>,
    /// How many files and environment variables are being parsed, one inside another.
    sources: usize,
    /// Environment variables that are being resolved, to find cycles.
    variables: Vec<String>,
    inputs: &'a Inputs<'a>,
}

impl Budget<'_> {
    fn enter_source<T>(
        &mut self,
        parse: impl FnOnce(&mut Self) -> Result<T, String>,
    ) -> Result<T, String> {
        if self.sources == SOURCES_MAX {
            return Err(format!(
                "more than {SOURCES_MAX} files include each other, perhaps in a \
                                circle"
            ));
        }
        self.sources += 1;
        let result = parse(self);
        self.sources -= 1;
        result
    }

    /// Counts new nodes against `nodes_max`. Returns the count before them, which serves as the new
    /// value's `order`: its rank among all values, in the order of their definition.
    fn add_nodes(&mut self, nodes: usize) -> Result<usize, String> {
        let order = self.nodes;
        self.nodes = self.nodes.saturating_add(nodes);
        if self.nodes > self.nodes_max {
            return Err(format!("the configuration has more than {} values", self.nodes_max));
        }
        Ok(order)
    }
}

/// An open map or array.
enum Context {
    Map(Map),
    Array(Vec<Node>),
}

/// A value that the lexer may have ended sooner than its author meant.
#[derive(Clone, Copy)]
enum Misread {
    /// The `1.5` of `1.5MB`, or the `64` of `64 MB`.
    Number,
    /// The first word between typographic quotes.
    Quoted,
}

impl Misread {
    fn of(token: &Token) -> Option<Self> {
        if matches!(token, Token::Integer(_) | Token::Float(_)) {
            return Some(Self::Number);
        }
        matches!(token, Token::Text(text) if text.starts_with(TYPOGRAPHIC_QUOTES))
            .then_some(Self::Quoted)
    }
}

struct Key {
    name: String,
    line: u32,
    column: u32,
}

/// The value of a variable.
struct Found {
    node: Node,
    /// The value is a list that was written without brackets, as `a,b`.
    is_sequence: bool,
}

struct Parser<'t, 'b, 'w> {
    lexer: Lexer<'t>,
    file: Arc<str>,
    contexts: Vec<Context>,
    /// Keys that await a value.
    ///
    /// If a value is skipped, such as a number with an unknown suffix, its key stays on the stack
    /// and ends up naming the enclosing map: `a { b: 1kbb }` is read as `b {}`. nats-server has the
    /// same quirk, and we keep it so that both servers compute the same configuration digest for
    /// such a file.
    keys: Vec<Key>,
    /// The nesting depth at which this source is included.
    depth: usize,
    budget: &'b mut Budget<'w>,
}

impl<'t, 'b, 'w> Parser<'t, 'b, 'w> {
    fn new(text: &'t [u8], file: &str, depth: usize, budget: &'b mut Budget<'w>) -> Self {
        Self {
            lexer: Lexer::new(text),
            file: file.into(),
            contexts: vec![Context::Map(Map::new())],
            keys: Vec::new(),
            depth,
            budget,
        }
    }

    fn run(mut self) -> Result<Map, String> {
        // Whether the previous token was a key, which is an error if the text ends before its
        // value.
        let mut key_is_last = false;
        let mut previous = None;
        loop {
            let spanned = self.lexer.next().map_err(|error| self.explain(&error, previous))?;
            if spanned.token == Token::End {
                if key_is_last {
                    let Spanned { line, column, .. } = spanned;
                    return Err(format!("config is invalid ({}:{line}:{column})", self.file));
                }
                return Ok(self.into_root());
            }
            // The lexer reports a stray closing brace as the key `}`. That is allowed at the end of
            // the text, where it closes a JSON file.
            key_is_last = matches!(&spanned.token, Token::Key(name) if name != "}");
            previous = Misread::of(&spanned.token).map(|kind| (kind, spanned.line, spanned.column));
            self.take(spanned)?;
        }
    }

    /// nats-server's message for a lexical error. If the value before it is the likely cause, a
    /// second line has its position and the remedy.
    fn explain(&self, error: &LexError, previous: Option<(Misread, u32, u32)>) -> String {
        let text = format!("Parse error on line {}: '{}'", error.line, error.text);
        let Some((kind, line, column)) = previous else { return text };
        let remedy = match kind {
            Misread::Number if self.lexer.is_after_letter() => {
                "a size is a whole number with its unit right behind it, such as 1536KB or 64MB, \
                 and a duration goes in quotes, such as \"1.5s\""
            }
            Misread::Number => return text,
            Misread::Quoted => "typographic quotes do not quote: use \"straight\" ones",
        };
        // The text of an environment variable has no file, and its caller names the variable.
        if self.file.is_empty() {
            return format!("{text}: {remedy}");
        }
        format!("{text}\n{}:{line}:{column}: {remedy}", self.file)
    }

    fn into_root(mut self) -> Map {
        match self.contexts.swap_remove(0) {
            Context::Map(map) => map,
            Context::Array(_) => Map::new(),
        }
    }

    fn take(&mut self, spanned: Spanned) -> Result<(), String> {
        let Spanned { token, line, column } = spanned;
        let value = match token {
            Token::Key(name) => {
                self.keys.push(Key { name, line, column });
                return Ok(());
            }
            Token::MapStart => return self.open(Context::Map(Map::new()), line),
            Token::ArrayStart => return self.open(Context::Array(Vec::new()), line),
            Token::Include(path) => return self.include(&path),
            Token::Variable(name) => return self.variable(&name, line, column),
            Token::MapEnd | Token::ArrayEnd => match self.contexts.pop() {
                Some(Context::Map(map)) => Value::Map(map),
                Some(Context::Array(items)) => Value::Array(items),
                None => return Ok(()),
            },
            Token::Text(text) => Value::Text(text),
            Token::Bool(word) => Value::Bool(boolean(&word)),
            Token::Integer(text) => match integer(&text)? {
                Some(number) => Value::Integer(number),
                None => return Ok(()),
            },
            Token::Float(text) => Value::Float(float(&text)?),
            Token::Date(text) => Value::Date(date(&text)?),
            Token::End => return Ok(()),
        };
        let order = self.budget.add_nodes(1)?;
        let position = Position { file: self.file.clone(), line, column };
        self.store(Node::new(value, position, order))
    }

    fn open(&mut self, context: Context, line: u32) -> Result<(), String> {
        self.check_depth(1, line)?;
        self.contexts.push(context);
        Ok(())
    }

    fn check_depth(&self, levels: usize, line: u32) -> Result<(), String> {
        if self.depth + self.contexts.len() + levels > DEPTH_MAX {
            return Err(format!(
                "Parse error on line {line}: 'more than {DEPTH_MAX} levels of nesting'"
            ));
        }
        Ok(())
    }

    /// Puts a value into the innermost open array or map.
    fn store(&mut self, mut node: Node) -> Result<(), String> {
        match self.contexts.last_mut() {
            Some(Context::Array(items)) => items.push(node),
            Some(Context::Map(map)) => {
                let key = self.keys.pop().ok_or("a value without a key")?;
                // Errors are more useful at the key than at the value.
                node.position.line = key.line;
                node.position.column = key.column;
                insert(map, key.name, node);
            }
            None => return Err("a value outside any map or array".into()),
        }
        Ok(())
    }

    fn include(&mut self, path: &str) -> Result<(), String> {
        let full = join(directory(&self.file), path);
        let depth = self.depth + self.contexts.len();
        let map = parse_included(&full, self.budget, depth)
            .map_err(|e| format!("error parsing include file '{path}', {e}"))?;
        if let Some(Context::Map(into)) = self.contexts.last_mut() {
            map.into_iter().for_each(|(key, node)| insert(into, key, *node));
        }
        Ok(())
    }

    fn variable(&mut self, name: &str, line: u32, column: u32) -> Result<(), String> {
        let found = self.look_up(name).map_err(|e| {
            format!("variable reference for '{name}' on line {line} could not be parsed: {e}")
        })?;
        let Found { mut node, is_sequence } = found.ok_or_else(|| {
            format!("variable reference for '{name}' on line {line} can not be found")
        })?;
        node.variable = Some(name.into());
        let extent = node.extent();
        self.check_depth(extent.levels, line)?;
        node.order = self.budget.add_nodes(extent.nodes)?;
        node.position = Position { file: self.file.clone(), line, column };
        // In `routes: [$PEERS]`, each URL of the variable is an entry of the surrounding list.
        if is_sequence && let Some(Context::Array(into)) = self.contexts.last_mut() {
            node.set_position(&node.position.clone());
            if let Value::Array(items) = node.value {
                into.extend(items);
            }
            return Ok(());
        }
        self.store(node)
    }

    /// A variable's value: from the open maps, innermost first, then from the environment.
    fn look_up(&mut self, name: &str) -> Result<Option<Found>, String> {
        let position = Position { file: self.file.clone(), line: 0, column: 0 };
        if name.starts_with(BCRYPT_PREFIX) {
            let value = Value::Text(format!("${name}"));
            return Ok(Some(Found { node: Node::new(value, position, 0), is_sequence: false }));
        }
        for context in self.contexts.iter_mut().rev() {
            if let Context::Map(map) = context
                && let Some(node) = map.get_mut(name)
            {
                // Mark the key as a variable's definition, so that it is not reported as an unknown
                // field.
                node.used = true;
                let copy = Node::new(node.value.clone(), position, 0);
                return Ok(Some(Found { node: copy, is_sequence: false }));
            }
        }
        let Some(mut found) = self.environment(name)? else { return Ok(None) };
        found.node.set_position(&position);
        Ok(Some(found))
    }

    /// An environment variable's text, parsed as a value is.
    fn environment(&mut self, name: &str) -> Result<Option<Found>, String> {
        if self.budget.variables.iter().any(|open| open == name) {
            return Err(format!("variable reference cycle for '{name}'"));
        }
        let Some(text) = (self.budget.inputs.variable)(name) else { return Ok(None) };
        self.budget.variables.push(name.to_owned());
        let found = self.environment_value(&text);
        self.budget.variables.pop();
        found
    }

    /// nats-server takes the first value of `a,b`, and silently drops the rest. That would lose
    /// routes and deny rules, and cut a password short.
    fn environment_value(&mut self, text: &str) -> Result<Option<Found>, String> {
        let depth = self.depth + self.contexts.len();
        let mut parse = |value: &str| {
            let text = format!("{ENVIRONMENT_KEY}={value}");
            self.budget.enter_source(|budget| Parser::new(text.as_bytes(), "", depth, budget).run())
        };
        let error = match parse(text) {
            Ok(mut map) if map.len() <= 1 => {
                let node = map.remove(ENVIRONMENT_KEY);
                return Ok(node.map(|node| Found { node: *node, is_sequence: false }));
            }
            Ok(_) => "it has more than one value: put it in quotes, or separate the entries of a \
                      list by commas"
                .to_owned(),
            Err(error) => error,
        };
        if text.contains([',', '\n'])
            && let Ok(mut map) = parse(&format!("[{text}\n]"))
            && let Some(node) = map.remove(ENVIRONMENT_KEY).filter(|_| map.is_empty())
        {
            return Ok(Some(Found { node: *node, is_sequence: true }));
        }
        Err(error)
    }
}

/// A bare bcrypt hash looks like a variable, and is taken literally.
const BCRYPT_PREFIX: &str = "2a$";

/// The key under which an environment variable's text is parsed.
const ENVIRONMENT_KEY: &str = "pk";

fn boolean(word: &str) -> bool {
    ["true", "yes", "on"].iter().any(|yes| word.eq_ignore_ascii_case(yes))
}

/// Parses an integer with a size suffix. `None` for an unknown suffix, which nats-server skips.
fn integer(text: &str) -> Result<Option<i64>, String> {
    let digits_end = text.find(|c: char| !c.is_ascii_digit() && c != '-').unwrap_or(text.len());
    let (digits, suffix) = text.split_at(digits_end);
    let number: i64 =
        digits.parse().map_err(|_| format!("integer '{text}' is out of the range"))?;
    Ok(factor(suffix).map(|factor| number.wrapping_mul(factor)))
}

fn factor(suffix: &str) -> Option<i64> {
    let suffix = suffix.to_ascii_lowercase();
    let Some(letter) = suffix.chars().next() else { return Some(1) };
    let power = 1 + u32::try_from("kmgtpe".find(letter)?).ok()?;
    match &suffix[1..] {
        "" => Some(1000_i64.pow(power)),
        "b" | "i" | "ib" => Some(1024_i64.pow(power)),
        _ => None,
    }
}

fn float(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(number) if f64::is_finite(number) => Ok(number),
        Ok(_) => Err(format!("float '{text}' is out of the range")),
        Err(_) => Err(format!("expected float, but got '{text}'")),
    }
}

fn date(text: &str) -> Result<DateTime, String> {
    let part = |range: std::ops::Range<usize>| text.get(range)?.parse::<i8>().ok();
    let parse = || {
        let year = text.get(0..4)?.parse().ok()?;
        let month = part(5..7)?;
        let day = part(8..10)?;
        let hour = part(11..13)?;
        let minute = part(14..16)?;
        let second = part(17..19)?;
        DateTime::new(year, month, day, hour, minute, second, 0).ok()
    };
    parse().ok_or_else(|| format!("expected Zulu formatted DateTime, but got '{text}'"))
}

/// The directory of a path, as Go's `filepath.Dir`.
fn directory(path: &str) -> &str {
    match path.rfind('/') {
        Some(slash) => &path[..=slash],
        None => ".",
    }
}

/// Joins paths lexically, like Go's `filepath.Join`: an absolute `path` is also appended.
fn join(directory: &str, path: &str) -> String {
    clean(&format!("{directory}/{path}"))
}

/// A path without `.`, `..` and doubled slashes, as Go's `path.Clean`.
pub(crate) fn clean(path: &str) -> String {
    let rooted = path.starts_with('/');
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => {
                parts.pop();
            }
            ".." if rooted => {}
            _ => parts.push(part),
        }
    }
    match (rooted, parts.is_empty()) {
        (true, _) => format!("/{}", parts.join("/")),
        (false, true) => ".".into(),
        (false, false) => parts.join("/"),
    }
}
