//! Incremental parsing of a consumer's entry in a backup.
//!
//! The entry is one JSON document, and a million unacknowledged messages make it 65 MB long.
//! Parsing that at once would hold up the shard, and a few compressed kilobytes could make the
//! server buffer as much. So the parser takes the items out of the document's long *tables*, and
//! decodes them in pieces. What remains is the *outline*, such as
//! `{"config":{…},"state":{"pending":{}}}`, which is decoded at the end. Every byte still passes
//! through `serde_json`, which does the validation.

use super::archive::{ConsumerBody, ConsumerState, StoredConsumer};

/// The bytes that one call reads, and after which a piece ends with its current item.
const PIECE_BYTES: usize = 64 << 10;
/// The longest outline or piece: twice the largest request that can define a consumer.
const BUFFER_BYTES_MAX: usize = 2 << 20;
/// The fields of [`ConsumerState`] that are tables.
const TABLES: [&[u8]; 4] = [
    br#""pending":"#,
    br#""redelivered":"#,
    br#""ringmesh_backlogs":"#,
    br#""ringmesh_failures":"#,
];
/// The nesting depth inside a table of `state`. The tables of its exact state are one deeper.
const TABLE_DEPTH: usize = 3;

/// A partly read entry.
#[derive(Default)]
pub(super) struct ConsumerEntry {
    name: String,
    /// The bytes that are still to come.
    left: u64,
    lexeme: Lexeme,
    /// The number of open objects and arrays.
    depth: usize,
    outline: Vec<u8>,
    table: Option<Table>,
    /// The decoded items of the state's tables, and of the exact state's tables.
    items: ConsumerState,
    exact_items: ConsumerState,
    item_bytes: usize,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Lexeme {
    #[default]
    Structure,
    String,
    /// The byte after a backslash in a string.
    Escape,
}

/// The table that is being read.
struct Table {
    /// The nesting depth between its items.
    depth: usize,
    /// The start of a state that has only this table, such as `{"pending":{`, and then some items.
    piece: Vec<u8>,
    /// The length of that start.
    prefix_len: usize,
    closing_bracket: u8,
}

impl ConsumerEntry {
    /// Begins an entry whose document has `len` bytes.
    pub(super) fn new(name: &[u8], len: u64) -> Self {
        Self { name: String::from_utf8_lossy(name).into_owned(), left: len, ..Self::default() }
    }

    pub(super) const fn is_complete(&self) -> bool {
        self.left == 0
    }

    /// The [`ConsumerState::memory_size`] of the items so far.
    pub(super) const fn memory_size(&self) -> usize {
        self.item_bytes
    }

    /// Consumes a bounded number of `bytes`, and returns that number.
    pub(super) fn read(&mut self, bytes: &[u8]) -> Result<usize, String> {
        let len =
            usize::try_from(self.left).unwrap_or(usize::MAX).min(bytes.len()).min(PIECE_BYTES);
        self.left -= len as u64;
        for byte in &bytes[..len] {
            self.push(*byte).map_err(|error| self.error(error))?;
        }
        if self.outline.len() > BUFFER_BYTES_MAX {
            return Err(self.error("its configuration is too large"));
        }
        if self.table.as_ref().is_some_and(|table| table.piece.len() > BUFFER_BYTES_MAX) {
            return Err(self.error("an item of its state is too long"));
        }
        Ok(len)
    }

    /// Decodes the outline of a complete entry, and puts the items back.
    pub(super) fn finish(self) -> Result<StoredConsumer, String> {
        let ConsumerBody { config, state } =
            serde_json::from_slice(&self.outline).map_err(|error| self.error(error))?;
        let mut items = if state.exact.is_some() { self.exact_items } else { self.items };
        let state = state.into_exact();
        (items.delivered, items.ack_floor) = (state.delivered, state.ack_floor);
        add_items(&mut items, state);
        Ok(StoredConsumer { name: self.name, created: 0, config, state: items })
    }

    fn error(&self, reason: impl std::fmt::Display) -> String {
        format!("error in consumer {}: {reason}", self.name)
    }

    fn push(&mut self, byte: u8) -> serde_json::Result<()> {
        let is_structure = self.lexeme == Lexeme::Structure;
        match (self.lexeme, byte) {
            (Lexeme::Structure, b'{' | b'[') => self.depth += 1,
            (Lexeme::Structure, b'}' | b']') => self.depth = self.depth.saturating_sub(1),
            (Lexeme::Structure, b'"') | (Lexeme::Escape, _) => self.lexeme = Lexeme::String,
            (Lexeme::String, b'"') => self.lexeme = Lexeme::Structure,
            (Lexeme::String, b'\\') => self.lexeme = Lexeme::Escape,
            (Lexeme::Structure | Lexeme::String, _) => {}
        }
        let Some(table) = &mut self.table else {
            if is_structure && matches!(byte, b'{' | b'[') {
                self.table = self.table_opened_by(byte);
            }
            self.outline.push(byte);
            return Ok(());
        };
        let ends_table = self.depth < table.depth;
        let ends_item = is_structure && byte == b',' && self.depth == table.depth;
        let ends_piece = ends_table || (ends_item && table.piece.len() >= PIECE_BYTES);
        if !ends_piece {
            table.piece.push(byte);
            return Ok(());
        }
        table.piece.extend([table.closing_bracket, b'}']);
        let piece: ConsumerState = serde_json::from_slice(&table.piece)?;
        table.piece.truncate(table.prefix_len);
        self.item_bytes += piece.memory_size();
        let items =
            if table.depth == TABLE_DEPTH { &mut self.items } else { &mut self.exact_items };
        add_items(items, piece);
        if ends_table {
            self.table = None;
            self.outline.push(byte);
        }
        Ok(())
    }

    /// The table that begins with `bracket`, if the outline ends with the name of a table.
    fn table_opened_by(&self, bracket: u8) -> Option<Table> {
        let outline = self.outline.trim_ascii_end();
        let field = TABLES.into_iter().find(|field| outline.ends_with(field))?;
        let piece = [b"{", field, &[bracket]].concat();
        let closing_bracket = if bracket == b'{' { b'}' } else { b']' };
        Some(Table { depth: self.depth, prefix_len: piece.len(), piece, closing_bracket })
    }
}

fn add_items(state: &mut ConsumerState, more: ConsumerState) {
    state.pending.extend(more.pending);
    state.redelivered.extend(more.redelivered);
    state.backlogs.extend(more.backlogs);
    state.failures.extend(more.failures);
}

#[cfg(test)]
mod tests {
    use ringmesh_ring::WallTime;

    use super::super::archive::PendingState;
    use super::*;
    use crate::consumer::config::ConsumerConfig;
    use crate::consumer::dead_letter::Failure;

    fn parse(text: &[u8]) -> Result<StoredConsumer, String> {
        let mut entry = ConsumerEntry::new(b"C", text.len() as u64);
        for chunk in text.chunks(777) {
            assert_eq!(entry.read(chunk)?, chunk.len());
        }
        assert!(entry.is_complete());
        entry.finish()
    }

    fn state(len: u64) -> ConsumerState {
        let pending = |seq| (seq, PendingState { sequence: seq, timestamp: u64::MAX });
        let failure = Failure { at: WallTime::from_unix_nanos(7), term: Some("no, {".into()) };
        let mut state = ConsumerState {
            pending: (1..len).map(pending).collect(),
            redelivered: (1..len).map(|seq| (seq, 2)).collect(),
            backlogs: (1..len).map(|seq| (seq, b"some.key".to_vec())).collect(),
            failures: (1..len).map(|seq| (seq, failure.clone())).collect(),
            ..ConsumerState::default()
        };
        state.delivered.stream_seq = len;
        state
    }

    #[test]
    fn pieces_add_up_to_the_whole_state() {
        let description = r#"}"pending":{[,\"#.to_owned();
        let config = ConsumerConfig { description, ..ConsumerConfig::default() };
        let nested = ConsumerState { exact: Some(Box::new(state(2000))), ..state(2100) };
        for state in [state(0), state(3000), nested] {
            let body = ConsumerBody { config: config.clone(), state };
            let found = parse(&serde_json::to_vec(&body).unwrap()).unwrap();
            assert_eq!((found.config, found.state), (body.config, body.state.into_exact()));
        }
    }

    #[test]
    fn malformed_and_endless_tables_are_rejected() {
        let with = |table: &str| format!(r#"{{"config":{{}},"state":{{"redelivered":{table}}}}}"#);
        assert!(parse(with(r#"{"1":1}"#).as_bytes()).is_ok());
        let endless = format!("{{{}}}", " ".repeat(BUFFER_BYTES_MAX + 1000));
        for table in [r#"{"1":1]"#, r#"{"1":1"#, r#"{"1":}"#, "[1]", &endless] {
            assert!(parse(with(table).as_bytes()).is_err(), "{table:.20}");
        }
    }
}
