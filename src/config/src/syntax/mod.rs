//! The configuration file syntax: lexer, parser, value tree and durations.

pub(super) mod duration;
pub(super) mod lexer;
pub(super) mod parser;
pub(super) mod tree;
