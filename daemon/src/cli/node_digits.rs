//! Which daemon is meant: its id, or as many of its first digits as tell it from the others.

use std::collections::BTreeSet;
use std::str::FromStr;

use isochrone_ident::NodeId;

use super::failure::{CommandFailure, ExitReason};

/// Fewer digits are a slip rather than a choice, and what is done to a daemon may be for good.
const DIGITS_MIN: usize = 4;
const DIGITS: usize = 32;

/// The first digits of an id, or all of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeDigits(String);

impl FromStr for NodeDigits {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if (DIGITS_MIN..=DIGITS).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(Self(text.to_ascii_lowercase()));
        }
        Err(format!("an id is {DIGITS} hexadecimal digits, of which the first {DIGITS_MIN} or more are enough if no other begins so"))
    }
}

impl NodeDigits {
    /// The id, if all of it was given.
    pub(crate) fn whole(&self) -> Option<NodeId> {
        self.0.parse().ok()
    }

    /// The one of these that is meant.
    ///
    /// # Errors
    /// When none begins so, or several do.
    pub(crate) fn among(&self, known: impl IntoIterator<Item = NodeId>) -> Result<NodeId, CommandFailure> {
        if let Some(whole) = self.whole() {
            return Ok(whole);
        }
        let begins_so: BTreeSet<String> = known.into_iter().map(|node| node.to_string()).filter(|id| id.starts_with(&self.0)).collect();
        let ids = begins_so.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        match begins_so.len() {
            0 => Err(CommandFailure::new(ExitReason::Absent, format!("no daemon's id begins with {}", self.0), "")),
            1 => ids.parse().map_err(|error: isochrone_ident::InvalidId| CommandFailure::failed("an id does not read", error.to_string())),
            count => Err(CommandFailure::new(ExitReason::Usage, format!("the ids of {count} daemons begin with {}", self.0), ids)
                .advise("Give more digits.")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: [NodeId; 3] = [NodeId(0xabcd_0000 << 96), NodeId(0xabce_0000 << 96), NodeId(0xabcd_0001 << 96)];

    fn among(digits: &str) -> Result<NodeId, CommandFailure> {
        digits.parse::<NodeDigits>().expect("digits").among(KNOWN)
    }

    #[test]
    fn as_many_digits_are_enough_as_no_other_begins_with() {
        assert_eq!(among("ABCE").expect("one"), KNOWN[1]);
        assert_eq!(among("abcd0001").expect("one"), KNOWN[2]);
        let several = among("abcd").expect_err("two");
        assert_eq!(several.exit, ExitReason::Usage);
        assert!(several.detail.contains(&KNOWN[0].to_string()) && several.detail.contains(&KNOWN[2].to_string()), "{several}");
        assert_eq!(among("0123").expect_err("none").exit, ExitReason::Absent);
    }

    #[test]
    fn a_whole_id_is_taken_as_it_is() {
        assert_eq!(among(&NodeId(7).to_string()).expect("an id"), NodeId(7));
        for wrong in ["", "abc", "node", &"0".repeat(33)] {
            assert!(wrong.parse::<NodeDigits>().is_err(), "{wrong}");
        }
    }
}
