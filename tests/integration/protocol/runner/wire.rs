//! A transcript connection: writes fragmented input and reads lines.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

use serde_json::{Map, Value};

use super::Chunks;
use super::pattern::Line;
use ringmesh_test_support::TIMEOUT;

/// For long input, only this many bytes at each end are written individually.
const SINGLE_BYTES: usize = 2_000;

/// A placeholder in input for the last generated reply subject.
const REPLY: &[u8] = b"<reply>";

/// A client socket and its read buffer.
pub(super) struct Wire {
    stream: TcpStream,
    received: Vec<u8>,
    /// The consumed length of `received`.
    taken: usize,
    cuts: fastrand::Rng,
    /// The generated reply subject of the last cross-account request.
    reply: Vec<u8>,
}

/// A line, or the end of the connection.
enum Received {
    Line(Vec<u8>),
    End,
}

impl Wire {
    pub(super) fn open(port: u16) -> Result<Self, String> {
        let stream =
            TcpStream::connect(("127.0.0.1", port)).map_err(|e| format!("connect: {e}"))?;
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(TIMEOUT)).unwrap();
        // A fixed seed keeps failures reproducible.
        let (cuts, reply) = (fastrand::Rng::with_seed(2026), Vec::new());
        Ok(Self { stream, received: Vec::new(), taken: 0, cuts, reply })
    }

    /// Ignores write errors: the expectations check whether the server should have closed.
    pub(super) fn send(&mut self, bytes: &[u8], chunks: Chunks) {
        let mut named = Vec::new();
        let mut rest = bytes;
        while let Some(at) = memchr::memmem::find(rest, REPLY) {
            named.extend_from_slice(&rest[..at]);
            named.extend_from_slice(&self.reply);
            rest = &rest[at + REPLY.len()..];
        }
        named.extend_from_slice(rest);
        let (bytes, mut rest) = (&named[..], &named[..]);
        while !rest.is_empty() {
            let length = match chunks {
                Chunks::Whole => rest.len(),
                Chunks::Bytes => one_or_the_middle(bytes.len(), rest.len()),
                Chunks::Random => self.cuts.usize(1..=rest.len().min(4 + bytes.len() / 8)),
            };
            let (now, later) = rest.split_at(length);
            if self.stream.write_all(now).is_err() {
                return;
            }
            rest = later;
        }
    }

    pub(super) fn expect(&mut self, lines: &[Line]) -> Result<(), String> {
        for wanted in lines {
            let line = self.line().map_err(|error| format!("wanted {wanted:?}\n   but {error}"))?;
            if !wanted.matches(&line) {
                return Err(format!("expected {wanted:?}\n   but received {}", show(&line)));
            }
        }
        Ok(())
    }

    /// Expects the groups in any order, each one contiguous.
    pub(super) fn expect_any_order(&mut self, groups: &[Vec<Line>]) -> Result<(), String> {
        let count: usize = groups.iter().map(Vec::len).sum();
        let lines = (0..count).map(|_| self.line()).collect::<Result<Vec<_>, _>>()?;
        let open: Vec<_> = groups.iter().collect();
        if arrange(&open, &lines) {
            return Ok(());
        }
        let received: Vec<_> = lines.iter().map(|line| show(line)).collect();
        Err(format!("no order of the wanted lines gives {received:#?}"))
    }

    /// Expects an INFO with at least these fields. `"<any>"` requires presence, `"<absent>"`
    /// absence, and `"<port>"` the server's port.
    pub(super) fn expect_info(
        &mut self,
        fields: &Map<String, Value>,
        port: u16,
    ) -> Result<(), String> {
        let line = self.line()?;
        let text = String::from_utf8_lossy(&line);
        // The trailing space is part of the established wire format.
        let json = text.strip_prefix("INFO ").and_then(|rest| rest.strip_suffix(' '));
        let json = json.ok_or_else(|| format!("expected INFO but received {}", show(&line)))?;
        let info: Map<String, Value> = serde_json::from_str(json).map_err(|e| e.to_string())?;
        for (name, wanted) in fields {
            let found = info.get(name);
            let fits = match wanted.as_str() {
                Some("<any>") => found.is_some(),
                Some("<absent>") => found.is_none(),
                Some("<port>") => found == Some(&Value::from(port)),
                _ => found == Some(wanted),
            };
            if !fits {
                return Err(format!("wanted {name:?}: {wanted} in {text}"));
            }
        }
        Ok(())
    }

    pub(super) fn expect_closed(&mut self, may_ping: bool) -> Result<(), String> {
        match self.next_line()? {
            Received::Line(line) if may_ping && line == b"PING" => self.expect_closed(may_ping),
            Received::End if self.taken == self.received.len() => Ok(()),
            Received::End => Err(format!("before the end: {}", show(&self.received[self.taken..]))),
            Received::Line(line) => Err(format!("expected EOF but received {}", show(&line))),
        }
    }

    pub(super) fn count_until_pong(&mut self, prefix: &str) -> Result<usize, String> {
        let mut count = 0;
        loop {
            let line = self.line()?;
            if line == b"PONG" {
                return Ok(count);
            }
            count += usize::from(line.starts_with(prefix.as_bytes()));
        }
    }

    fn line(&mut self) -> Result<Vec<u8>, String> {
        match self.next_line()? {
            Received::Line(line) => Ok(line),
            Received::End => Err("the server has closed the connection".to_owned()),
        }
    }

    fn next_line(&mut self) -> Result<Received, String> {
        let mut searched = self.taken;
        loop {
            if let Some(end) = memchr::memmem::find(&self.received[searched..], b"\r\n") {
                let line = self.received[self.taken..searched + end].to_vec();
                self.taken = searched + end + 2;
                if let Some(at) = memchr::memmem::find(&line, b" _R_.") {
                    let reply = line[at + 1..].split(|byte| *byte == b' ').next();
                    self.reply = reply.unwrap_or_default().to_vec();
                }
                return Ok(Received::Line(line));
            }
            // The CR may be there already and its LF not yet.
            searched = self.received.len().saturating_sub(1).max(self.taken);
            if self.read_more()? == 0 {
                return Ok(Received::End);
            }
        }
    }

    fn read_more(&mut self) -> Result<usize, String> {
        let mut chunk = [0; 65_536];
        match self.stream.read(&mut chunk) {
            Ok(length) => {
                self.received.extend_from_slice(&chunk[..length]);
                Ok(length)
            }
            // Closing with unread input causes a reset; treat it as EOF.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => Ok(0),
            Err(_) => Err(format!("silence; unread: {}", show(&self.received[self.taken..]))),
        }
    }
}

fn one_or_the_middle(total: usize, remaining: usize) -> usize {
    let sent = total - remaining;
    if sent < SINGLE_BYTES || remaining <= SINGLE_BYTES { 1 } else { remaining - SINGLE_BYTES }
}

/// Whether the lines are the groups in some order.
fn arrange(groups: &[&Vec<Line>], lines: &[Vec<u8>]) -> bool {
    groups.is_empty()
        || (0..groups.len()).any(|first| {
            let (head, tail) = lines.split_at(groups[first].len());
            let mut others = groups.to_vec();
            others.remove(first);
            groups[first].iter().zip(head).all(|(wanted, line)| wanted.matches(line))
                && arrange(&others, tail)
        })
}

fn show(bytes: &[u8]) -> String {
    let text = bytes[..bytes.len().min(400)].escape_ascii().to_string();
    if bytes.len() > 400 { format!("{text}... ({} bytes)", bytes.len()) } else { text }
}
