//! A minimal HTTP client for the monitoring endpoints.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::Value;

use crate::TIMEOUT;

/// The JSON body; `None` if there is no response, as during shutdown.
pub fn get(stream: TcpStream, path: &str) -> Option<Value> {
    serde_json::from_slice(&text(stream, path)?).ok()
}

/// The raw body.
pub fn text(stream: TcpStream, path: &str) -> Option<Vec<u8>> {
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    fetch(stream, path)
}

/// The raw body, over any transport.
pub fn fetch(mut stream: impl Read + Write, path: &str) -> Option<Vec<u8>> {
    // HTTP/1.0 rules out chunked encoding.
    write!(stream, "GET {path} HTTP/1.0\r\nHost: test\r\n\r\n").ok()?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).ok()?;
    let body = response.windows(4).position(|end| end == b"\r\n\r\n")? + 4;
    Some(response.split_off(body))
}
