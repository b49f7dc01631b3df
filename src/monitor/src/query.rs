//! Query string parsing, with Go's semantics and nats-server's error texts.

use ringmesh_base::duration::quote;

/// The parameters of one request.
#[derive(Debug, Default)]
pub(super) struct Query {
    pairs: Vec<(String, String)>,
}

impl Query {
    /// Parses the text after `?`. Like Go, skips pairs that contain `;` or cannot be decoded.
    pub(super) fn parse(text: &str) -> Self {
        let pairs = text
            .split('&')
            .filter(|pair| !pair.is_empty() && !pair.contains(';'))
            .take(PAIRS_MAX)
            .filter_map(|pair| {
                let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
                Some((decode(key)?, decode(value)?))
            })
            .collect();
        Self { pairs }
    }

    /// The first value of `key`; empty when there is none.
    pub(super) fn text(&self, key: &str) -> &str {
        self.pairs.iter().find(|(k, _)| k == key).map_or("", |(_, value)| value)
    }

    /// A boolean; false when it is missing or empty.
    ///
    /// # Errors
    /// If the value is not a boolean.
    pub(super) fn boolean(&self, key: &str) -> Result<bool, String> {
        match self.text(key) {
            "1" | "t" | "T" | "TRUE" | "true" | "True" => Ok(true),
            "" | "0" | "f" | "F" | "FALSE" | "false" | "False" => Ok(false),
            other => Err(format!(
                "Error decoding boolean for '{key}': strconv.ParseBool: parsing {}: {SYNTAX}",
                quote(other)
            )),
        }
    }

    /// The `subs` parameter.
    ///
    /// # Errors
    /// If the value is neither a boolean nor `detail`.
    pub(super) fn subs(&self) -> Result<Subs, String> {
        let detail = self.text("subs").eq_ignore_ascii_case("detail");
        Ok(Subs::new(!detail && self.boolean("subs")?, detail))
    }

    /// A signed integer; zero if missing or empty.
    ///
    /// # Errors
    /// If the value is malformed or out of range.
    pub(super) fn int(&self, key: &str) -> Result<i64, String> {
        let text = self.text(key);
        let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
        number(text, digits).map_err(|why| decoding_error("int", key, "strconv.Atoi", text, why))
    }

    /// An unsigned integer; zero if missing or empty.
    ///
    /// # Errors
    /// If the value is malformed or out of range.
    pub(super) fn uint(&self, key: &str) -> Result<u64, String> {
        let text = self.text(key);
        number(text, text)
            .map_err(|why| decoding_error("uint64", key, "strconv.ParseUint", text, why))
    }
}

/// How subscriptions are listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Subs {
    /// Not listed.
    No,
    /// Subjects only.
    Subjects,
    /// With full details.
    Detail,
}

impl Subs {
    /// `detail` takes precedence over `subjects`.
    pub(super) const fn new(subjects: bool, detail: bool) -> Self {
        match (detail, subjects) {
            (true, _) => Self::Detail,
            (false, true) => Self::Subjects,
            (false, false) => Self::No,
        }
    }
}

/// Parses `text`. `digits` is `text` without its sign, and must be all ASCII digits.
fn number<T: std::str::FromStr + Default>(text: &str, digits: &str) -> Result<T, &'static str> {
    if text.is_empty() {
        return Ok(T::default());
    }
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return Err(SYNTAX);
    }
    text.parse().map_err(|_| RANGE)
}

fn decoding_error(kind: &str, key: &str, function: &str, text: &str, why: &str) -> String {
    format!("Error decoding {kind} for '{key}': {function}: parsing {}: {why}", quote(text))
}

/// Percent-decodes `text`, with `+` as a space. Returns `None` if it is malformed.
fn decode(text: &str) -> Option<String> {
    ringmesh_base::percent::decode(&text.replace('+', " ")).ok()
}

const SYNTAX: &str = "invalid syntax";
const RANGE: &str = "value out of range";

/// Maximum parameters parsed; more than any endpoint has.
const PAIRS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn arbitrary_queries_do_not_panic(text in ".{0,200}", hex in "[a-z=&%0-9+;-]{0,100}") {
            for text in [text, hex] {
                let query = Query::parse(&format!("a={text}"));
                let _ = (query.boolean("a"), query.int("a"), query.uint("a"));
            }
        }
    }

    #[test]
    fn values_are_decoded_and_the_first_wins() {
        let query = Query::parse("user=a%20b+c&user=second&bad=%zz&semi;colon=1&flag");
        assert_eq!(query.text("user"), "a b c");
        assert_eq!(query.text("bad"), "");
        assert_eq!(query.text("semi;colon"), "");
        assert_eq!(query.boolean("flag"), Ok(false));
    }

    #[test]
    fn invalid_boolean_error_names_the_parameter() {
        let check = |value: &str, quoted: &str| {
            let text = format!(
                "Error decoding boolean for 'subs': strconv.ParseBool: parsing {quoted}: invalid syntax"
            );
            assert_eq!(Query::parse(&format!("subs={value}")).boolean("subs"), Err(text));
        };
        check("foo", r#""foo""#);
        check("yes", r#""yes""#);
        check("%22%0a%c3%bc%00", r#""\"\nü\x00""#);
    }

    #[test]
    fn numbers_are_parsed_as_in_go() {
        let int = |value: &str| Query::parse(&format!("n={value}")).int("n");
        assert_eq!(int("%2B5"), Ok(5));
        assert_eq!(int("-5"), Ok(-5));
        assert_eq!(int(""), Ok(0));
        let error = |text: &str, why: &str| {
            Err(format!("Error decoding int for 'n': strconv.Atoi: parsing \"{text}\": {why}"))
        };
        assert_eq!(int("1e3"), error("1e3", "invalid syntax"));
        assert_eq!(int("99999999999999999999"), error("99999999999999999999", RANGE));
        let uint = |value: &str| Query::parse(&format!("n={value}")).uint("n");
        assert_eq!(uint("7"), Ok(7));
        assert!(uint("-1").is_err_and(|text| text.ends_with("\"-1\": invalid syntax")));
        assert!(uint("%2B5").is_err_and(|text| text.ends_with("\"+5\": invalid syntax")));
    }
}
