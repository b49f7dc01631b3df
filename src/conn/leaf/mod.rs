//! Leaf node connections.

mod options;
mod session;

pub use options::LeafnodeRules;
pub use session::Leaf;
