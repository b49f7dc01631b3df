//! The encoding of the state that a stream keeps in its [table](crate::stream::table), the
//! replicated key-value map beside its messages. The table has the stream's definition and its
//! consumers, for example.
//!
//! Values are encoded with `postcard`, which writes neither names nor types. The order of the
//! fields and variants of every type that passes through here is therefore part of the store's
//! format. Some values grow by appending, such as the list of a consumer's changes. Such a value is
//! a *series*: encoded items one after the other, with no count in front.

use std::convert::Infallible;

use serde::{Deserialize, Serialize};

/// Why a stream cannot load a part of its state.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidState {
    #[error("a value is truncated or malformed")]
    Value(#[from] postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>),
    #[error("invalid definition: {0}")]
    Definition(serde_json::Error),
    #[error("consumer {0}: {1}")]
    Consumer(Box<str>, serde_json::Error),
    #[error("unknown key")]
    UnknownKey,
    #[error("the first page of a consumer's state is missing")]
    NoPage,
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    // Most values are short, and growing from nothing would take several allocations.
    let mut out = Vec::with_capacity(64);
    append(&mut out, value);
    out
}

pub(crate) fn append(out: &mut Vec<u8>, value: &impl Serialize) {
    postcard::to_extend(value, out).expect("a vector takes any bytes");
}

pub(crate) fn decode<'a, T: Deserialize<'a>>(mut input: &'a [u8]) -> Result<T, InvalidState> {
    take(&mut input)
}

/// Decodes the value at the beginning of `input`, and advances past it.
pub(crate) fn take<'a, T: Deserialize<'a>>(input: &mut &'a [u8]) -> Result<T, InvalidState> {
    let (value, rest) = postcard::take_from_bytes(input)?;
    *input = rest;
    Ok(value)
}

/// Decodes a series of values. It ends after the first error.
pub(crate) fn series<'a, T: Deserialize<'a>>(
    mut input: &'a [u8],
) -> impl Iterator<Item = Result<T, InvalidState>> {
    std::iter::from_fn(move || {
        (!input.is_empty()).then(|| take(&mut input).inspect_err(|_| input = &[]))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_ends_with_its_input_or_with_one_error() {
        let mut bytes = encode(&(1_u64, "a"));
        append(&mut bytes, &(u64::MAX, "bc"));
        let read = |bytes| series::<(u64, &str)>(bytes).map(Result::ok).collect::<Vec<_>>();
        assert_eq!(read(&bytes), [Some((1, "a")), Some((u64::MAX, "bc"))]);
        assert_eq!(read(&bytes[..bytes.len() - 1]), [Some((1, "a")), None]);
    }
}
