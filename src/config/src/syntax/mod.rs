//! The configuration file syntax: lexer, parser and value tree.

pub(super) mod lexer;
pub(super) mod parser;
pub(super) mod tree;

/// What editors and chat programs put in the place of `"` and `'`. To the lexer, they are letters.
pub(crate) const TYPOGRAPHIC_QUOTES: &[char] =
    &['“', '”', '„', '‟', '‘', '’', '‚', '‛', '«', '»', '‹', '›', '″', '′', '＂', '＇', '`', '´'];
