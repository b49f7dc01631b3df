//! Subjects that become other subjects: `orders.*` to `new.{{wildcard(1)}}`.
//!
//! Accounts map what their clients publish by such rules, streams what they store. The texts of errors are
//! nats-server's.

use super::{Bounds, SubjectBuf, SubjectError, is_valid_filter, matches};

/// A rule that maps the subjects of a filter. It allocates only what it returns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transform {
    src: Box<str>,
    dest: Vec<Piece>,
}

/// A token of the result; of a [`Split`](Part::Split) token, or a slice, there may come several.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Piece {
    Text(Box<str>),
    /// A token of the subject, by its place.
    Token(usize, Part),
    /// The number of a bucket, by the hash of these tokens; of the whole subject where none is named.
    Partition(u32, Vec<usize>),
    /// A number below this one.
    Random(u32),
    /// Everything that stood for the `>`.
    Rest,
}

/// The part of a token that goes into the result. A size that the token does not have takes all of it.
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
    /// A rule from one subject to another; an empty source stands for all subjects.
    ///
    /// # Errors
    /// The reason why there is no such rule.
    pub fn new(src: &str, dest: &str) -> Result<Self, String> {
        let src = if src.is_empty() { ">" } else { src };
        check_tokens(dest)?;
        let has_rest = |subject: &str| subject.split('.').next_back() == Some(">");
        let has_star = dest.split('.').any(|token| token == "*");
        if !is_valid_filter(src.as_bytes()) || has_star || has_rest(src) != has_rest(dest) {
            return Err("invalid subject".into());
        }
        let places = src.split('.').enumerate();
        let stars: Vec<usize> =
            places.filter(|(_, token)| *token == "*").map(|(place, _)| place).collect();
        let pieces = dest.split('.').map(|token| Piece::parse(token, &stars));
        Ok(Self { src: src.into(), dest: pieces.collect::<Result<_, _>>()? })
    }

    /// A rule that has a reverse: it moves whole tokens, and loses none. A `*` in the destination stands for the
    /// next one of the source.
    ///
    /// # Errors
    /// The reason why there is no such rule.
    pub fn reversible(src: &str, dest: &str) -> Result<Self, String> {
        let numbered = numbered(dest);
        let rule = Self::new(src, &numbered)?;
        for (piece, token) in rule.dest.iter().zip(numbered.split('.')) {
            match piece {
                Piece::Text(_) | Piece::Token(_, Part::Whole) | Piece::Rest => {}
                Piece::Token(..) | Piece::Partition(..) | Piece::Random(_) => {
                    let reason =
                        "the only mapping function allowed for import transforms is {{Wildcard()}}";
                    return Err(wrong(reason, token));
                }
            }
        }
        let stars = src.split('.').enumerate().filter(|(_, token)| *token == "*");
        for (place, _) in stars {
            let uses = rule.dest.iter().filter(|piece| **piece == Piece::Token(place, Part::Whole));
            if uses.count() != 1 {
                return Err(wrong("not using all of the token wildcard(s)", dest));
            }
        }
        Ok(rule)
    }

    /// The way back of a [reversible](Self::reversible) rule.
    #[must_use]
    pub fn reverse(&self) -> Self {
        let source = self.dest.iter().map(|piece| match piece {
            Piece::Text(text) => text,
            Piece::Rest => ">",
            Piece::Token(..) | Piece::Partition(..) | Piece::Random(_) => "*",
        });
        let place_of = |place| {
            let is_it = |piece: &Piece| *piece == Piece::Token(place, Part::Whole);
            self.dest.iter().position(is_it).unwrap_or(0)
        };
        let pieces = self.src.split('.').enumerate().map(|(place, token)| match token {
            "*" => Piece::Token(place_of(place), Part::Whole),
            ">" => Piece::Rest,
            text => Piece::Text(text.into()),
        });
        Self { src: source.collect::<Vec<_>>().join(".").into(), dest: pieces.collect() }
    }

    /// The subjects that the rule is for.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.src
    }

    /// Returns the subject that a subject becomes; `None` for one that the rule is not for.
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

    /// Returns the subject, or the filter, that one becomes for which a [reversible](Self::reversible) rule is.
    ///
    /// # Errors
    /// If the result exceeds [`Bounds::INPUT`].
    pub fn rename(&self, subject: &[u8]) -> Result<SubjectBuf, SubjectError> {
        self.write(subject, &mut fastrand::Rng::with_seed(0))
    }

    /// Returns the subject that one becomes for which the rule is.
    pub(crate) fn write(
        &self,
        subject: &[u8],
        random: &mut fastrand::Rng,
    ) -> Result<SubjectBuf, SubjectError> {
        let token = |place| subject.split(|byte| *byte == b'.').nth(place).unwrap_or_default();
        let mut found = Vec::with_capacity(subject.len() + 16);
        for (place, piece) in self.dest.iter().enumerate() {
            if place > 0 {
                found.push(b'.');
            }
            match piece {
                Piece::Text(text) => found.extend_from_slice(text.as_bytes()),
                Piece::Token(place, part) => part.write(token(*place), &mut found),
                Piece::Partition(buckets, places) => {
                    let hash = match places.as_slice() {
                        [] => fnv(&[subject]),
                        places => fnv(&places.iter().map(|it| token(*it)).collect::<Vec<_>>()),
                    };
                    write_number(hash.checked_rem(*buckets).unwrap_or(0), &mut found);
                }
                Piece::Random(below) => write_number(random.u32(..(*below).max(1)), &mut found),
                Piece::Rest => found.extend_from_slice(self.rest(subject)),
            }
            // A template may repeat a token, so stop before the result multiplies.
            if found.len() > Bounds::INPUT.bytes {
                break;
            }
        }
        Bounds::INPUT.check(&found)?;
        SubjectBuf::new(found)
    }

    /// The tokens of a subject that stand for the `>` at the end of the source.
    fn rest<'a>(&self, subject: &'a [u8]) -> &'a [u8] {
        let before = self.src.split('.').count() - 1;
        let tokens = subject.splitn(before + 1, |byte| *byte == b'.');
        tokens.last().unwrap_or_default()
    }

    /// The subjects that a destination may lead to, as a filter.
    #[must_use]
    pub fn filter_of(dest: &str) -> String {
        let is_made = |token| !matches!(Piece::parse(token, &[0; 64]), Ok(Piece::Text(_)));
        let star = |token| if token != ">" && is_made(token) { "*" } else { token };
        dest.split('.').map(star).collect::<Vec<_>>().join(".")
    }
}

impl Piece {
    /// Reads a token of the destination; `stars` are the places of the `*` in the source.
    fn parse(token: &str, stars: &[usize]) -> Result<Self, String> {
        if token == ">" {
            return Ok(Self::Rest);
        }
        let Some(call) = Call::parse(token)? else { return Ok(Self::Text(token.into())) };
        // What is no number of a `*` names the first token.
        let place = |number: i32| match usize::try_from(number) {
            Ok(number @ 1..) => match stars.get(number - 1) {
                Some(place) => Ok(*place),
                None if stars.is_empty() => Err(wrong("wildcard index out of range", token)),
                None => Err(wrong("wildcard index out of range", token) + &format!(": [{number}]")),
            },
            Ok(0) | Err(_) => Ok(0),
        };
        match call {
            Call::Partition(buckets, numbers) => {
                let named = numbers.into_iter().map(|number| match stars {
                    [] => Ok(0),
                    [..] => place(number),
                });
                Ok(Self::Partition(buckets, named.collect::<Result<_, _>>()?))
            }
            Call::Random(below) => Ok(Self::Random(below)),
            Call::Token(..) if stars.is_empty() => Err(wrong("wildcard index out of range", token)),
            Call::Token(number, part) => Ok(Self::Token(place(number)?, part)),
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
            Self::Split(between) => join(split(token, between.as_bytes()), out),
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

/// A function in a destination, with the number of the `*` that it is for.
enum Call {
    Token(i32, Part),
    Partition(u32, Vec<i32>),
    Random(u32),
}

impl Call {
    /// Reads `$2` or `{{name(2, ...)}}`; `None` for a token that is plain text.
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
            ("split", [star, between]) => {
                if between.contains([' ', '.']) {
                    number("")?;
                }
                Self::Token(number(star)?, Part::Split((*between).into()))
            }
            (name, [star, size]) => {
                let (star, size) = (number(star)?, usize::try_from(number(size)?).unwrap_or(0));
                Self::Token(star, sized(name, size))
            }
        }))
    }
}

/// Functions by name. The first letter of each word may be large or small.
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
    let is_like = |(place, (found, wanted)): (usize, (char, char))| {
        found == wanted
            || ((place == 0 || wanted.is_ascii_uppercase()) && found.eq_ignore_ascii_case(&wanted))
    };
    name.len() == known.len() && name.chars().zip(known.chars()).enumerate().all(is_like)
}

/// Space behind a comma belongs to no argument.
fn trimmed(at: usize, arg: &str) -> &str {
    if at == 0 { arg } else { arg.trim_start() }
}

/// The text between double braces, if the token has them.
fn inside(token: &str) -> Option<&str> {
    token.strip_prefix("{{")?.strip_suffix("}}").filter(|inner| !inner.is_empty())
}

/// Refuses a destination that is no subject, functions aside.
fn check_tokens(dest: &str) -> Result<(), String> {
    // Each argument of a function costs as much per message as a token.
    let Bounds { bytes, tokens } = Bounds::INPUT;
    if dest.len() > bytes || dest.split(['.', ',']).count() > tokens {
        return Err(format!(
            "invalid mapping destination: exceeds {bytes} bytes or {tokens} tokens"
        ));
    }
    let tokens = dest.split('.');
    let last = tokens.clone().count() - 1;
    let is_wrong = |(place, token): (usize, &str)| {
        token.is_empty()
            || (token == ">" && place < last)
            || (inside(token).is_none() && token.contains(' '))
            || token.contains(|c: char| c.is_ascii_control())
    };
    if tokens.enumerate().any(is_wrong) {
        return Err("invalid mapping destination: invalid transform".into());
    }
    Ok(())
}

/// A destination in which each `*` has its number.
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
    for (place, token) in tokens.enumerate() {
        if place > 0 {
            out.push(b'.');
        }
        out.extend_from_slice(token);
    }
}

/// The parts of a token between others; with nothing between them, its single characters.
fn split<'a>(token: &'a [u8], between: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    let mut rest = Some(token);
    std::iter::from_fn(move || {
        let text = rest?;
        let is_end = |part: &[u8]| part == between;
        let at = match between.len() {
            0 => (text.len() > 1).then_some(1),
            len => text.windows(len).position(is_end),
        };
        let (part, behind) = at.map_or((text, None), |at| (&text[..at], Some(at + between.len())));
        rest = behind.map(|behind| &text[behind..]);
        Some(part)
    })
}

/// FNV-1a with 32 bits, as all servers and clients of NATS know it.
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

    /// Each of these was seen at nats-server.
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
    fn whatever_clients_publish_has_a_mapping_or_none() {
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
    fn a_rule_that_makes_no_sense_is_refused_in_the_words_of_nats_server() {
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
