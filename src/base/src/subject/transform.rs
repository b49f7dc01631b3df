//! Subject transforms, such as `orders.*` to `new.{{wildcard(1)}}`.
//!
//! Account mappings, imports and streams use transforms. A transform has a source filter and a
//! destination template. With the source `orders.*.*` and the destination `{{wildcard(2)}}.new`,
//! the subject `orders.42.eu` becomes `eu.new`. The destination is parsed once into `Segment`s, one
//! per token. Error messages match nats-server's.
//!
//! Tenants choose the templates, so applying one reports its cost with `work::incur`. The event
//! loop charges that cost to the connection that it is serving.

use super::{Bounds, SubjectBuf, SubjectError, is_valid_filter, matches};
use crate::work;

/// A compiled subject transform. Applying it allocates only the result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transform {
    src: Box<str>,
    dest: Vec<Segment>,
}

/// An element of the destination. [`Split`](Part::Split) and slices may yield several tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Segment {
    Text(Box<str>),
    /// The token at this index of the subject, and the function to apply to it.
    Token(usize, Part),
    /// The number of partitions, and the indices of the tokens whose hash selects the partition.
    /// Without indices, the whole subject is hashed.
    Partition(u32, Vec<usize>),
    /// A random number below this bound.
    Random(u32),
    /// The tokens matched by `>`.
    Rest,
}

/// The function applied to a token. An out-of-range size yields the whole token.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Whole,
    Left(usize),
    Right(usize),
    SplitFromLeft(usize),
    SplitFromRight(usize),
    SliceFromLeft(usize),
    SliceFromRight(usize),
    Split(Box<str>),
}

impl Transform {
    /// Compiles a transform. An empty source matches all subjects.
    ///
    /// # Errors
    /// The source or the destination is invalid.
    pub fn new(src: &str, dest: &str) -> Result<Self, String> {
        let src = if src.is_empty() { ">" } else { src };
        check_tokens(dest)?;
        let has_rest = |subject: &str| subject.split('.').next_back() == Some(">");
        let has_star = dest.split('.').any(|token| token == "*");
        if !is_valid_filter(src.as_bytes()) || has_star || has_rest(src) != has_rest(dest) {
            return Err("invalid subject".into());
        }
        let indexes = src.split('.').enumerate();
        let stars: Vec<usize> =
            indexes.filter(|(_, token)| *token == "*").map(|(index, _)| index).collect();
        let segments = dest.split('.').map(|token| Segment::parse(token, &stars, has_rest(src)));
        Ok(Self { src: src.into(), dest: segments.collect::<Result<_, _>>()? })
    }

    /// Compiles a reversible transform, which only reorders whole tokens. The first `*` in the
    /// destination stands for the first `*` in the source, and so on.
    ///
    /// # Errors
    /// The source or the destination is invalid.
    pub fn reversible(src: &str, dest: &str) -> Result<Self, String> {
        let numbered = numbered(dest);
        let rule = Self::new(src, &numbered)?;
        for (segment, token) in rule.dest.iter().zip(numbered.split('.')) {
            match segment {
                Segment::Text(_) | Segment::Token(_, Part::Whole) | Segment::Rest => {}
                Segment::Token(..) | Segment::Partition(..) | Segment::Random(_) => {
                    let reason =
                        "the only mapping function allowed for import transforms is {{Wildcard()}}";
                    return Err(wrong(reason, token));
                }
            }
        }
        let stars = src.split('.').enumerate().filter(|(_, token)| *token == "*");
        for (index, _) in stars {
            let uses =
                rule.dest.iter().filter(|segment| **segment == Segment::Token(index, Part::Whole));
            if uses.count() != 1 {
                return Err(wrong("not using all of the token wildcard(s)", dest));
            }
        }
        Ok(rule)
    }

    /// The inverse of a [reversible](Self::reversible) transform.
    #[must_use]
    pub fn reverse(&self) -> Self {
        let source = self.dest.iter().map(|segment| match segment {
            Segment::Text(text) => text,
            Segment::Rest => ">",
            Segment::Token(..) | Segment::Partition(..) | Segment::Random(_) => "*",
        });
        let index_of = |index| {
            let is_token = |segment: &Segment| *segment == Segment::Token(index, Part::Whole);
            self.dest.iter().position(is_token).unwrap_or(0)
        };
        let segments = self.src.split('.').enumerate().map(|(index, token)| match token {
            "*" => Segment::Token(index_of(index), Part::Whole),
            ">" => Segment::Rest,
            text => Segment::Text(text.into()),
        });
        Self { src: source.collect::<Vec<_>>().join(".").into(), dest: segments.collect() }
    }

    /// The source filter.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.src
    }

    /// Transforms a subject; `None` if it does not match the source.
    ///
    /// # Errors
    /// If the result is empty or exceeds [`Bounds::INPUT`].
    pub fn apply(
        &self,
        subject: &[u8],
        random: &mut fastrand::Rng,
    ) -> Result<Option<SubjectBuf>, SubjectError> {
        matches(self.src.as_bytes(), subject).then(|| self.write(subject, random)).transpose()
    }

    /// Applies a [reversible](Self::reversible) transform to a matching subject or filter.
    ///
    /// # Errors
    /// If the result exceeds [`Bounds::INPUT`].
    pub fn rename(&self, subject: &[u8]) -> Result<SubjectBuf, SubjectError> {
        self.write(subject, &mut fastrand::Rng::with_seed(0))
    }

    /// Transforms a subject that is known to match the source.
    pub fn write(
        &self,
        subject: &[u8],
        random: &mut fastrand::Rng,
    ) -> Result<SubjectBuf, SubjectError> {
        let token = |index| {
            // A template may scan and hash the subject hundreds of times.
            work::incur(subject.len() as u64);
            subject.split(|byte| *byte == b'.').nth(index).unwrap_or_default()
        };
        let mut found = Vec::with_capacity(subject.len() + 16);
        for (index, segment) in self.dest.iter().enumerate() {
            if index > 0 {
                found.push(b'.');
            }
            match segment {
                Segment::Text(text) => found.extend_from_slice(text.as_bytes()),
                Segment::Token(index, part) => part.write(token(*index), &mut found),
                Segment::Partition(buckets, indexes) => {
                    let hash = match indexes.as_slice() {
                        [] => {
                            work::incur(subject.len() as u64);
                            fnv(&[subject])
                        }
                        indexes => {
                            fnv(&indexes.iter().map(|index| token(*index)).collect::<Vec<_>>())
                        }
                    };
                    write_number(hash.checked_rem(*buckets).unwrap_or(0), &mut found);
                }
                Segment::Random(below) => write_number(random.u32(..(*below).max(1)), &mut found),
                Segment::Rest => found.extend_from_slice(self.rest(subject)),
            }
            // A template can repeat a long token hundreds of times. Stop as soon as the result is
            // too long, instead of allocating all of it.
            if found.len() > Bounds::INPUT.bytes {
                break;
            }
        }
        Bounds::INPUT.check(&found)?;
        SubjectBuf::new(found)
    }

    /// The tokens matched by the source's `>`.
    fn rest<'a>(&self, subject: &'a [u8]) -> &'a [u8] {
        let before = self.src.split('.').count() - 1;
        let tokens = subject.splitn(before + 1, |byte| *byte == b'.');
        tokens.last().unwrap_or_default()
    }
}

impl Segment {
    /// Parses a destination token. `stars` holds the indices of `*` in the source, and `has_rest`
    /// says that the source ends with `>`.
    fn parse(token: &str, stars: &[usize], has_rest: bool) -> Result<Self, String> {
        if token == ">" {
            return Ok(Self::Rest);
        }
        let Some(call) = Call::parse(token)? else { return Ok(Self::Text(token.into())) };
        // A wildcard number below 1 selects the first token.
        let index = |number: i32| match usize::try_from(number) {
            Ok(number @ 1..) => match stars.get(number - 1) {
                Some(index) => Ok(*index),
                None if stars.is_empty() => Err(wrong("wildcard index out of range", token)),
                None => Err(wrong("wildcard index out of range", token) + &format!(": [{number}]")),
            },
            Ok(0) | Err(_) => Ok(0),
        };
        match call {
            Call::Partition(buckets, numbers) => {
                // If the source has no `*`, every wildcard number selects the subject's first
                // token.
                let named = numbers.into_iter().map(|number| match stars {
                    [] => Ok(0),
                    [..] => index(number),
                });
                Ok(Self::Partition(buckets, named.collect::<Result<_, _>>()?))
            }
            Call::Random(below) => Ok(Self::Random(below)),
            Call::Token(..) if stars.is_empty() && !has_rest => {
                Err(wrong("wildcard index out of range", token))
            }
            Call::Token(number, part) => Ok(Self::Token(index(number)?, part)),
        }
    }
}

impl Part {
    fn write(&self, token: &[u8], out: &mut Vec<u8>) {
        let len = token.len();
        let fits = |size: usize| (1..len).contains(&size);
        match self {
            Self::Left(size) if fits(*size) => out.extend_from_slice(&token[..*size]),
            Self::Right(size) if fits(*size) => out.extend_from_slice(&token[len - size..]),
            Self::SplitFromLeft(size) if fits(*size) => {
                join([&token[..*size], &token[*size..]], out);
            }
            Self::SplitFromRight(size) if fits(*size) => {
                join([&token[..len - size], &token[len - size..]], out);
            }
            Self::SliceFromLeft(size) if fits(*size) => join(token.chunks(*size), out),
            Self::SliceFromRight(size) if fits(*size) => {
                let (first, rest) = token.split_at(len % size);
                join(std::iter::once(first).chain(rest.chunks(*size)), out);
            }
            Self::Split(delimiter) => join(split(token, delimiter.as_bytes()), out),
            Self::Whole
            | Self::Left(_)
            | Self::Right(_)
            | Self::SplitFromLeft(_)
            | Self::SplitFromRight(_)
            | Self::SliceFromLeft(_)
            | Self::SliceFromRight(_) => out.extend_from_slice(token),
        }
    }
}

/// A mapping function call, with 1-based wildcard numbers.
enum Call {
    Token(i32, Part),
    Partition(u32, Vec<i32>),
    Random(u32),
}

impl Call {
    /// Reads `$2` or `{{name(2, ...)}}`; `None` for a token that is literal text.
    fn parse(token: &str) -> Result<Option<Self>, String> {
        if let Some(number) = token.strip_prefix('$') {
            return Ok(number.parse().ok().map(|number| Self::Token(number, Part::Whole)));
        }
        let Some(inner) = inside(token) else { return Ok(None) };
        let unknown = || wrong("unknown function", token);
        let (name, rest) = inner.trim().split_once('(').ok_or_else(unknown)?;
        let args = rest.strip_suffix(')').ok_or_else(unknown)?;
        let args: Vec<&str> =
            args.split(',').enumerate().map(|(at, arg)| trimmed(at, arg)).collect();
        let name = name.trim_end();
        let known = NAMES.iter().find(|known| is_named(name, known)).ok_or_else(unknown)?;
        let number = |text: &str| {
            let invalid = "function argument is invalid or in the wrong format";
            text.trim_matches(' ').parse::<i32>().map_err(|_| wrong(invalid, token))
        };
        let too_few = || wrong("not enough arguments passed to the function", token);
        let too_many = || wrong("too many arguments passed to the function", token);
        Ok(Some(match (*known, args.as_slice()) {
            ("wildcard", [""]) => return Err(too_few()),
            ("wildcard", [star]) => Self::Token(number(star)?, Part::Whole),
            ("wildcard", _) => return Err(too_many()),
            ("partition", [buckets, stars @ ..]) => {
                let stars = stars.iter().map(|star| number(star));
                Self::Partition(number(buckets)?.cast_unsigned(), stars.collect::<Result<_, _>>()?)
            }
            ("random", [below]) => Self::Random(u32::try_from(number(below)?).unwrap_or(0)),
            ("random", _) | (_, [] | [_]) => return Err(too_few()),
            (_, [_, _, _, ..]) => return Err(too_many()),
            ("split", [star, delimiter]) => {
                if delimiter.contains([' ', '.']) {
                    // An empty string is never a number, so this returns the invalid-argument
                    // error.
                    number("")?;
                }
                Self::Token(number(star)?, Part::Split((*delimiter).into()))
            }
            (name, [star, size]) => {
                let star = number(star)?;
                let size = usize::try_from(number(size)?).unwrap_or(0);
                Self::Token(star, sized(name, size))
            }
        }))
    }
}

/// Function names. The first letter of each word is case-insensitive.
const NAMES: [&str; 10] = [
    "wildcard",
    "partition",
    "random",
    "split",
    "left",
    "right",
    "splitFromLeft",
    "splitFromRight",
    "sliceFromLeft",
    "sliceFromRight",
];

fn sized(name: &str, size: usize) -> Part {
    match name {
        "left" => Part::Left(size),
        "right" => Part::Right(size),
        "splitFromLeft" => Part::SplitFromLeft(size),
        "splitFromRight" => Part::SplitFromRight(size),
        "sliceFromLeft" => Part::SliceFromLeft(size),
        "sliceFromRight" => Part::SliceFromRight(size),
        _ => Part::Whole,
    }
}

fn is_named(name: &str, known: &str) -> bool {
    let is_like = |(index, (found, wanted)): (usize, (char, char))| {
        found == wanted
            || ((index == 0 || wanted.is_ascii_uppercase()) && found.eq_ignore_ascii_case(&wanted))
    };
    name.len() == known.len() && name.chars().zip(known.chars()).enumerate().all(is_like)
}

/// Trims whitespace after a comma.
fn trimmed(at: usize, arg: &str) -> &str {
    if at == 0 { arg } else { arg.trim_start() }
}

/// The text between double braces, if the token has them.
fn inside(token: &str) -> Option<&str> {
    token.strip_prefix("{{")?.strip_suffix("}}").filter(|inner| !inner.is_empty())
}

/// Validates a destination's tokens, apart from functions.
fn check_tokens(dest: &str) -> Result<(), String> {
    // Function arguments count as tokens, because each argument costs as much work per message as a
    // token does.
    let Bounds { bytes, tokens } = Bounds::INPUT;
    if dest.len() > bytes || dest.split(['.', ',']).count() > tokens {
        return Err(format!(
            "invalid mapping destination: exceeds {bytes} bytes or {tokens} tokens"
        ));
    }
    let tokens = dest.split('.');
    let last = tokens.clone().count() - 1;
    let is_wrong = |(index, token): (usize, &str)| {
        token.is_empty()
            || (token == ">" && index < last)
            || (inside(token).is_none() && token.contains(' '))
            || token.contains(|c: char| c.is_ascii_control())
    };
    if tokens.enumerate().any(is_wrong) {
        return Err("invalid mapping destination: invalid transform".into());
    }
    Ok(())
}

/// Replaces each `*` with `$1`, `$2` and so on.
fn numbered(dest: &str) -> String {
    let mut stars = 0;
    let tokens = dest.split('.').map(|token| match token {
        "*" => {
            stars += 1;
            format!("${stars}")
        }
        token => token.to_owned(),
    });
    tokens.collect::<Vec<_>>().join(".")
}

fn wrong(reason: &str, token: &str) -> String {
    format!("invalid mapping destination: {reason} in {token}")
}

/// Appends tokens; empty ones are left out.
fn join<'a>(tokens: impl IntoIterator<Item = &'a [u8]>, out: &mut Vec<u8>) {
    let tokens = tokens.into_iter().filter(|token| !token.is_empty());
    for (index, token) in tokens.enumerate() {
        if index > 0 {
            out.push(b'.');
        }
        out.extend_from_slice(token);
    }
}

/// Splits a token at a delimiter, or into characters if that is empty.
fn split<'a>(token: &'a [u8], delimiter: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    let mut rest = Some(token);
    std::iter::from_fn(move || {
        let text = rest?;
        let is_end = |part: &[u8]| part == delimiter;
        let at = match delimiter.len() {
            0 => (text.len() > 1).then_some(1),
            len => text.windows(len).position(is_end),
        };
        let (part, behind) =
            at.map_or((text, None), |at| (&text[..at], Some(at + delimiter.len())));
        rest = behind.map(|behind| &text[behind..]);
        Some(part)
    })
}

/// 32-bit FNV-1a, the partition hash of NATS.
fn fnv(keys: &[&[u8]]) -> u32 {
    let bytes = keys.iter().copied().flatten();
    bytes.fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}

fn write_number(number: u32, out: &mut Vec<u8>) {
    out.extend_from_slice(number.to_string().as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(src: &str, dest: &str, subject: &str, expected: Option<&str>) {
        let transform = Transform::new(src, dest).expect("a valid rule");
        let found = transform.apply(subject.as_bytes(), &mut fastrand::Rng::with_seed(1));
        let found = found.unwrap().map(|found| String::from_utf8(found.to_vec()).unwrap());
        assert_eq!(found.as_deref(), expected, "{src} to {dest}: {subject}");
    }

    #[test]
    fn subjects_are_mapped_token_by_token() {
        check("a.*", "b.{{wildcard(1)}}", "a.x", Some("b.x"));
        check("a.*.*", "b.$2.$1", "a.x.y", Some("b.y.x"));
        check("a.>", "b.>", "a.x.y", Some("b.x.y"));
        check("a.*.>", "b.$1.>", "a.x.y.z", Some("b.x.y.z"));
        check(">", "r.>", "a.x", Some("r.a.x"));
        check("", "r.>", "a", Some("r.a"));
        check("a.*", "b", "a.x", Some("b"));
        check("a.*", "b.$1", "c.x", None);
    }

    /// The expectations were observed from nats-server.
    #[test]
    fn functions_take_tokens_apart() {
        let check = |dest: &str, token: &str, expected: &str| {
            check("s.*", &format!("d.{dest}"), &format!("s.{token}"), Some(expected));
        };
        check("{{splitFromLeft(1,2)}}", "abcde", "d.ab.cde");
        check("{{splitfromright(1,2)}}", "abcde", "d.abc.de");
        check("{{splitFromLeft(1,5)}}", "abcde", "d.abcde");
        check("{{SliceFromLeft(1,2)}}", "abcde", "d.ab.cd.e");
        check("{{sliceFromRight(1,2)}}", "abcde", "d.a.bc.de");
        check("{{sliceFromRight(1,2)}}", "abcd", "d.ab.cd");
        check("{{split(1,-)}}", "-ab-c--d-", "d.ab.c.d");
        check("{{split(1, --)}}", "a--b-c", "d.a.b-c");
        check("{{split(1,)}}", "abc", "d.a.b.c");
        check("{{left(1,2)}}", "abcde", "d.ab");
        check("{{right(1,2)}}", "abcde", "d.de");
        check("{{left(1,9)}}", "abcde", "d.abcde");
        check("{{right(1,-1)}}", "abcde", "d.abcde");
        check("{{ Wildcard( 1 ) }}", "a", "d.a");
        check("$0", "a", "d.s");
        check("$foo.$1", "a", "d.$foo.a");
        check("{{wildcard(1)}}x", "a", "d.{{wildcard(1)}}x");
        check("{{random(1)}}", "a", "d.0");
        check("{{random(0)}}", "a", "d.0");
    }

    #[test]
    fn partitions_are_those_of_nats_server() {
        check("q.*", "p.{{partition(5,1)}}", "q.foo", Some("p.3"));
        check("q.*", "p.{{partition(5,1)}}", "q.bar", Some("p.2"));
        check("q.*", "p.{{partition(5,1)}}", "q.baz", Some("p.0"));
        check("pr.*.*", "qr.{{partition(5,1,2)}}", "pr.a.b", Some("qr.1"));
        check("p1", "q1.{{partition(3,1)}}", "p1", Some("q1.1"));
        check("p2", "q2.{{partition(3)}}", "p2", Some("q2.2"));
        check("p4.>", "q4.{{partition(3)}}.>", "p4.x.y", Some("q4.2.x.y"));
        check("p5.>", "q5.{{partition(3,0)}}.>", "p5.x.y", Some("q5.2.x.y"));
        check("p6.*", "q6.{{partition(0,1)}}", "p6.x", Some("q6.0"));
        check("p7.*", "q7.{{partition(-3,1)}}", "p7.bar", Some("q7.1991736602"));
    }

    #[test]
    fn arbitrary_subjects_do_not_panic() {
        let calls = [
            "$1",
            "{{splitFromLeft(1,2)}}",
            "{{splitFromRight(2,3)}}",
            "{{sliceFromLeft(1,1)}}",
            "{{sliceFromRight(2,3)}}",
            "{{split(1,-)}}",
            "{{split(1,)}}",
            "{{left(2,1)}}",
            "{{right(1,2)}}",
            "{{partition(7,1,2)}}",
            "{{random(3)}}",
        ];
        let mut random = fastrand::Rng::with_seed(3);
        for call in calls {
            let rule = Transform::new("*.*.>", &format!("a.{call}.>")).unwrap();
            for _ in 0..2000 {
                let letters = b".-*>a\xff";
                let len = random.usize(..12);
                let subject: Vec<u8> =
                    (0..len).map(|_| letters[random.usize(..letters.len())]).collect();
                let found = rule.apply(&subject, &mut random).unwrap();
                assert_eq!(found.is_some(), matches(b"*.*.>", &subject), "{subject:?}");
                assert!(found.is_none_or(|found| found.starts_with(b"a.")));
            }
        }
    }

    #[test]
    fn errors_match_nats_server() {
        let check = |src: &str, dest: &str, expected: &str| {
            let error = Transform::new(src, dest).expect_err("no rule");
            let error = error.strip_prefix("invalid mapping destination: ").unwrap_or(&error);
            assert_eq!(error, expected, "{src} to {dest}");
        };
        let invalid = "function argument is invalid or in the wrong format in";
        let too_few = "not enough arguments passed to the function in";
        let too_many = "too many arguments passed to the function in";
        let range = "wildcard index out of range in";
        check("a.*", "b..c", "invalid transform");
        check("a", "", "invalid transform");
        check("a.>", "b.>.c", "invalid transform");
        check("a.*", "b c", "invalid transform");
        check("a", "b.>", "invalid subject");
        check("a.>", "b", "invalid subject");
        check("a.*", "b.*", "invalid subject");
        check("a..", "b", "invalid subject");
        check("a.*", "b.$2", &format!("{range} $2: [2]"));
        check("a", "b.$1", &format!("{range} $1"));
        check("a", "b.{{left(1,2)}}", &format!("{range} {{{{left(1,2)}}}}"));
        for (call, reason) in [
            ("{{nope(2)}}", "unknown function in"),
            ("{{split(1,-}}", "unknown function in"),
            ("{{wildcard()}}", too_few),
            ("{{wildcard(1,2)}}", too_many),
            ("{{wildcard(x)}}", invalid),
            ("{{partition()}}", invalid),
            ("{{partition(3,)}}", invalid),
            ("{{partition(4294967295,1)}}", invalid),
            ("{{split(1)}}", too_few),
            ("{{split(1,a b)}}", invalid),
            ("{{left(1)}}", too_few),
            ("{{left(1,2,3)}}", too_many),
            ("{{random()}}", invalid),
            ("{{random(1,2)}}", too_few),
        ] {
            check("foo.*", &format!("bar.{call}"), &format!("{reason} {call}"));
        }
    }
}
