//! The configuration file syntax: lexer, parser and value tree.

pub(super) mod lexer;
pub(super) mod parser;
pub(super) mod tree;
