//! WebSocket client framing over any stream.

use std::io::{Read, Write};

/// A WebSocket connection. `Read` and `Write` operate on frame payloads.
pub struct WebSocket<S> {
    pub stream: S,
    /// Unread payload bytes.
    payloads: Vec<u8>,
    /// The status code and reason of the close frame.
    pub end: Option<(u16, String)>,
    pub was_compressed: bool,
}

const MASK: [u8; 4] = [0x37, 0xfa, 0x21, 0x3d];

/// An upgrade request with additional header lines.
pub fn request(method: &str, lines: &str) -> String {
    format!(
        "{method} / HTTP/1.1\r\nHost: 127.0.0.1\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n{lines}\r\n"
    )
}

/// Sends an upgrade request and returns the response head.
pub fn upgrade(stream: &mut (impl Read + Write), method: &str, lines: &str) -> String {
    exchange(stream, &request(method, lines))
}

fn exchange(stream: &mut (impl Read + Write), request: &str) -> String {
    stream.write_all(request.as_bytes()).unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        head.extend(byte);
    }
    String::from_utf8(head).unwrap()
}

/// Encodes a masked frame; `first` holds the flags and the opcode.
pub fn frame(first: u8, payload: &[u8]) -> Vec<u8> {
    let mut wire = vec![first];
    if payload.len() < 126 {
        wire.push(0x80 | u8::try_from(payload.len()).unwrap());
    } else {
        wire.push(0x80 | 127);
        wire.extend((payload.len() as u64).to_be_bytes());
    }
    wire.extend(MASK);
    wire.extend(payload.iter().zip(MASK.iter().cycle()).map(|(byte, mask)| byte ^ mask));
    wire
}

/// Compresses a payload for permessage-deflate.
pub fn deflated(text: &[u8]) -> Vec<u8> {
    let mut deflate = flate2::Compress::new(flate2::Compression::fast(), false);
    let mut wire = Vec::with_capacity(text.len() + 1024);
    deflate.compress_vec(text, &mut wire, flate2::FlushCompress::Sync).unwrap();
    wire.truncate(wire.len() - 4);
    wire
}

impl<S: Read + Write> WebSocket<S> {
    /// Performs the upgrade, with additional header lines.
    pub fn connect(stream: S, lines: &str) -> Self {
        Self::connect_at(stream, "/", lines)
    }

    /// Like [`Self::connect`], with a path such as `/mqtt` or `/leafnode`.
    pub fn connect_at(mut stream: S, path: &str, lines: &str) -> Self {
        let response = exchange(&mut stream, &request("GET", lines).replacen('/', path, 1));
        assert!(response.starts_with("HTTP/1.1 101 "), "{response}");
        let key = "sec-websocket-accept: s3pplmbitxaq9kygzzhzrbk+xoo=";
        assert!(response.to_lowercase().contains(key), "{response}");
        Self { stream, payloads: Vec::new(), end: None, was_compressed: false }
    }

    pub fn send_frame(&mut self, first: u8, payload: &[u8]) {
        self.stream.write_all(&frame(first, payload)).unwrap();
    }

    /// Reads one frame; false at the end.
    pub fn read_frame(&mut self) -> bool {
        self.next_frame().unwrap_or(false)
    }

    fn next_frame(&mut self) -> std::io::Result<bool> {
        if self.end.is_some() {
            return Ok(false);
        }
        let mut head = [0; 2];
        self.stream.read_exact(&mut head)?;
        let wide = match head[1] {
            126 => 2,
            127 => 8,
            _ => 0,
        };
        let mut len = vec![0; wide];
        self.stream.read_exact(&mut len)?;
        let len = match wide {
            0 => usize::from(head[1]),
            _ => len.iter().fold(0, |len, byte| len << 8 | usize::from(*byte)),
        };
        let mut payload = vec![0; len];
        self.stream.read_exact(&mut payload)?;
        if head[0] & 0x0f == 8 {
            let code = payload.get(..2).map_or(0, |bytes| u16::from_be_bytes([bytes[0], bytes[1]]));
            let text = String::from_utf8(payload.get(2..).unwrap_or_default().to_vec()).unwrap();
            self.end = Some((code, text));
            return Ok(false);
        }
        if head[0] & 0x40 != 0 {
            self.was_compressed = true;
            payload.extend([0, 0, 0xff, 0xff]);
            let mut uncompressed = Vec::new();
            let mut inflate = flate2::Decompress::new(false);
            while uncompressed.len() == uncompressed.capacity() {
                uncompressed.reserve(1 << 20);
                let rest = &payload[usize::try_from(inflate.total_in()).unwrap()..];
                inflate
                    .decompress_vec(rest, &mut uncompressed, flate2::FlushDecompress::Sync)
                    .unwrap();
            }
            payload = uncompressed;
        }
        self.payloads.extend(payload);
        Ok(true)
    }

    /// The payload up to and including `text`, which must arrive.
    #[track_caller]
    pub fn await_text(&mut self, text: &str) -> String {
        loop {
            let found = memchr::memmem::find(&self.payloads, text.as_bytes());
            if let Some(at) = found {
                let rest = self.payloads.split_off(at + text.len());
                return String::from_utf8(std::mem::replace(&mut self.payloads, rest)).unwrap();
            }
            let payloads = String::from_utf8_lossy(&self.payloads).into_owned();
            assert!(self.read_frame(), "no {text:?} in {payloads:?}, {:?}", self.end);
        }
    }
}

/// One frame for each write.
impl<S: Read + Write> Write for WebSocket<S> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.stream.write_all(&frame(0x82, bytes))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.stream.flush()
    }
}

impl<S: Read + Write> Read for WebSocket<S> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        while self.payloads.is_empty() {
            if !self.next_frame()? {
                return Ok(0);
            }
        }
        let len = buffer.len().min(self.payloads.len());
        buffer[..len].copy_from_slice(&self.payloads[..len]);
        self.payloads.drain(..len);
        Ok(len)
    }
}
