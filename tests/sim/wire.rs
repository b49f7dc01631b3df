//! A parser for server-to-client operations.

/// An operation sent by the server.
#[derive(Debug, PartialEq, Eq)]
pub enum ServerOp<'a> {
    Info(&'a str),
    Ok,
    Ping,
    Pong,
    Error(&'a str),
    Message(Delivered<'a>),
}

/// A message as it was delivered.
#[derive(Debug, PartialEq, Eq)]
pub struct Delivered<'a> {
    pub subject: &'a str,
    pub sid: &'a str,
    pub reply: Option<&'a str>,
    /// Present for HMSG.
    pub headers: Option<&'a [u8]>,
    pub payload: &'a [u8],
}

/// The first complete operation in `bytes`, and its length.
///
/// # Panics
/// On invalid server output.
pub fn next(bytes: &[u8]) -> Option<(ServerOp<'_>, usize)> {
    let end = bytes.windows(2).position(|two| two == b"\r\n")?;
    let line = std::str::from_utf8(&bytes[..end]).expect("a line of text");
    let after = end + 2;
    let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
    let op = match verb {
        "INFO" => ServerOp::Info(rest),
        "+OK" => ServerOp::Ok,
        "PING" => ServerOp::Ping,
        "PONG" => ServerOp::Pong,
        "-ERR" => ServerOp::Error(rest.trim_matches('\'')),
        "MSG" => return message(rest, false, bytes, after),
        "HMSG" => return message(rest, true, bytes, after),
        other => panic!("unexpected server output: {other:?}"),
    };
    Some((op, after))
}

fn message<'a>(
    arguments: &'a str,
    has_headers: bool,
    bytes: &'a [u8],
    at: usize,
) -> Option<(ServerOp<'a>, usize)> {
    let mut words: Vec<&str> = arguments.split(' ').collect();
    let size: usize = words.pop()?.parse().expect("a size");
    let header_len = has_headers.then(|| words.pop().unwrap().parse().expect("a size"));
    let [subject, sid, ref reply @ ..] = words[..] else { panic!("{arguments:?} is no message") };
    assert!(reply.len() <= 1, "{arguments:?} is no message");
    let body = bytes.get(at..at + size + 2)?;
    assert!(body.ends_with(b"\r\n"), "{arguments:?} has a wrong payload length");
    let (headers, payload) = body[..size].split_at(header_len.unwrap_or(0));
    let delivered = Delivered {
        subject,
        sid,
        reply: reply.first().copied(),
        headers: header_len.map(|_| headers),
        payload,
    };
    Some((ServerOp::Message(delivered), at + size + 2))
}
