//! A node id on the command line, which may be abbreviated to a unique prefix.

use std::collections::BTreeSet;
use std::str::FromStr;

use isochrone_ident::NodeId;

use super::failure::{CommandFailure, ExitReason};

/// A shorter prefix is probably a typo, and operations on a member can be irreversible.
const DIGITS_MIN: usize = 4;
const DIGITS: usize = 32;

/// A node id or a prefix of one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeIdPrefix(String);

impl FromStr for NodeIdPrefix {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if (DIGITS_MIN..=DIGITS).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(Self(text.to_ascii_lowercase()));
        }
        Err(format!("expected an id of {DIGITS} hexadecimal digits, or a unique prefix of at least {DIGITS_MIN}"))
    }
}

impl NodeIdPrefix {
    /// The id, if it was given in full.
    pub(crate) fn full_id(&self) -> Option<NodeId> {
        self.0.parse().ok()
    }

    /// Resolves the prefix against the `known` ids. A full id is returned without a lookup.
    ///
    /// # Errors
    /// If no id or several ids have the prefix.
    pub(crate) fn resolve(&self, known: impl IntoIterator<Item = NodeId>) -> Result<NodeId, CommandFailure> {
        if let Some(whole) = self.full_id() {
            return Ok(whole);
        }
        let matching: BTreeSet<String> = known.into_iter().map(|node| node.to_string()).filter(|id| id.starts_with(&self.0)).collect();
        let ids = matching.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        match matching.len() {
            0 => Err(CommandFailure::new(ExitReason::Absent, format!("no daemon's id begins with {}", self.0), "")),
            1 => ids.parse().map_err(|error: isochrone_ident::InvalidId| CommandFailure::failed("invalid node id", error.to_string())),
            count => Err(CommandFailure::new(ExitReason::Usage, format!("the ids of {count} daemons begin with {}", self.0), ids)
                .advise("Use a longer prefix.")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: [NodeId; 3] = [NodeId(0xabcd_0000 << 96), NodeId(0xabce_0000 << 96), NodeId(0xabcd_0001 << 96)];

    fn resolve(digits: &str) -> Result<NodeId, CommandFailure> {
        digits.parse::<NodeIdPrefix>().expect("digits").resolve(KNOWN)
    }

    #[test]
    fn a_unique_prefix_is_enough() {
        assert_eq!(resolve("ABCE").expect("one"), KNOWN[1]);
        assert_eq!(resolve("abcd0001").expect("one"), KNOWN[2]);
        let several = resolve("abcd").expect_err("two");
        assert_eq!(several.exit, ExitReason::Usage);
        assert!(several.detail.contains(&KNOWN[0].to_string()) && several.detail.contains(&KNOWN[2].to_string()), "{several}");
        assert_eq!(resolve("0123").expect_err("none").exit, ExitReason::Absent);
    }

    #[test]
    fn a_full_id_needs_no_lookup() {
        assert_eq!(resolve(&NodeId(7).to_string()).expect("an id"), NodeId(7));
        for wrong in ["", "abc", "node", &"0".repeat(33)] {
            assert!(wrong.parse::<NodeIdPrefix>().is_err(), "{wrong}");
        }
    }
}
