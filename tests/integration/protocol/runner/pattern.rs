//! Patterns that one line of the server may match.

use std::fmt;

/// A pattern for one line, without its CRLF.
pub(super) struct Line {
    segments: Vec<Segment>,
}

enum Segment {
    Exactly(Vec<u8>),
    /// `<any>`: zero or more bytes.
    Any,
    /// `<a/b>`: one of these.
    OneOf(Vec<Vec<u8>>),
}

impl Line {
    /// Parses unescaped text.
    pub(super) fn parse(mut text: &[u8]) -> Self {
        let mut segments = Vec::new();
        while let Some((before, inside, after)) = placeholder(text) {
            segments.push(Segment::Exactly(before.to_vec()));
            segments.push(if inside == b"any" {
                Segment::Any
            } else {
                Segment::OneOf(inside.split(|&byte| byte == b'/').map(<[u8]>::to_vec).collect())
            });
            text = after;
        }
        segments.push(Segment::Exactly(text.to_vec()));
        Self { segments }
    }

    pub(super) fn matches(&self, line: &[u8]) -> bool {
        matches_segments(&self.segments, line)
    }
}

impl fmt::Debug for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for segment in &self.segments {
            match segment {
                Segment::Exactly(text) => {
                    write!(f, "{}", text[..text.len().min(400)].escape_ascii())?;
                }
                Segment::Any => write!(f, "<any>")?,
                Segment::OneOf(texts) => write!(f, "<{}>", texts.join(&b'/').escape_ascii())?,
            }
        }
        Ok(())
    }
}

fn matches_segments(segments: &[Segment], line: &[u8]) -> bool {
    let Some((segment, rest)) = segments.split_first() else { return line.is_empty() };
    let goes_on = |text: &[u8]| {
        line.strip_prefix(text).is_some_and(|remaining| matches_segments(rest, remaining))
    };
    match segment {
        Segment::Exactly(text) => goes_on(text),
        Segment::OneOf(texts) => texts.iter().any(|text| goes_on(text)),
        Segment::Any => (0..=line.len()).any(|skip| matches_segments(rest, &line[skip..])),
    }
}

/// Splits at the first `<any>` or `<a/b>`; other angle brackets are literal.
fn placeholder(text: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let mut from = 0;
    while let Some(start) = text[from..].iter().position(|&byte| byte == b'<') {
        let start = from + start;
        let length = text[start..].iter().position(|&byte| byte == b'>')?;
        let inside = &text[start + 1..start + length];
        if inside == b"any" || inside.contains(&b'/') {
            return Some((&text[..start], inside, &text[start + length + 1..]));
        }
        from = start + 1;
    }
    None
}
