//! Cluster name negotiation.
//!
//! All members of a cluster must have the same cluster name. A server without a configured name
//! generates one, a *dynamic* name, and gives it up when it meets a better one. A configured name
//! beats a dynamic name, and of two dynamic names the greater wins, so all members converge. Two
//! different configured names mean two different clusters, and the route is rejected.

/// The outcome of comparing a peer's cluster name with ours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NameVerdict {
    /// The names are the same.
    Same,
    /// Adopt the peer's name, and close the routes that were established under our old name.
    Adopt,
    /// The peer belongs to a different cluster.
    Reject,
}

/// A cluster name and whether it was generated.
#[derive(Clone, Copy, Debug)]
pub(super) struct NameClaim<'a> {
    pub(super) name: &'a str,
    pub(super) is_dynamic: bool,
}

/// A reserved cluster name: it marks leaf interest without an origin cluster.
pub(super) const RESERVED: &str = "_";

/// A configured name wins over a dynamic one. Of two dynamic names, the greater wins.
pub(super) fn negotiate(ours: NameClaim<'_>, theirs: NameClaim<'_>) -> NameVerdict {
    if ours.name == theirs.name {
        return NameVerdict::Same;
    }
    let is_usable = !theirs.name.is_empty()
        && theirs.name.len() <= NAME_BYTES_MAX
        && !theirs.name.chars().any(|c| c.is_whitespace() || c.is_control());
    let they_win = ours.is_dynamic && (!theirs.is_dynamic || ours.name < theirs.name);
    if is_usable && they_win { NameVerdict::Adopt } else { NameVerdict::Reject }
}

/// Maximum length of an adopted name, which is included in every INFO. Real names have some dozen
/// bytes.
const NAME_BYTES_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_name_wins_then_greater_dynamic_name() {
        let check = |ours: (&str, bool), theirs: (&str, bool), expected: NameVerdict| {
            let claim = |(name, is_dynamic)| NameClaim { name, is_dynamic };
            assert_eq!(negotiate(claim(ours), claim(theirs)), expected, "{ours:?} {theirs:?}");
        };
        check(("a", false), ("a", true), NameVerdict::Same);
        check(("a", false), ("b", false), NameVerdict::Reject);
        check(("a", false), ("b", true), NameVerdict::Reject);
        check(("b", true), ("a", false), NameVerdict::Adopt);
        check(("a", true), ("b", true), NameVerdict::Adopt);
        check(("b", true), ("a", true), NameVerdict::Reject);
        check(("a", true), ("", false), NameVerdict::Reject);
        check(("a", true), ("b c", false), NameVerdict::Reject);
    }
}
