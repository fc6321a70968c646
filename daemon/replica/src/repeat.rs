//! E13: a write that was applied twice, because its repeat reached a region before its first try did, counts at the time of the first.
//!
//! The repeat's version cannot be taken back. So a write that lies between the two is put back on top of it, under a version that is above the repeat's and below every later write's. That
//! version follows from the two alone: all replicas that put it back make the same record.

use isochrone_ident::{Hlc, Incarnation, Version};

/// No daemon starts so often: an incarnation with this bit belongs to a write that was put back.
const PUT_BACK: u64 = 1 << 63;
/// Below it: how closely the write preceded the repeat, and then these bits of who took it.
const NODE_BITS: u32 = 15;
const LEAD_MAX: u64 = (PUT_BACK >> NODE_BITS) - 1;

/// Two versions that one request was given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DoubleWrite {
    /// The one that counts.
    pub first: Version,
    /// The later one.
    pub repeat: Version,
}

/// Whether it is the version of a write that was put back.
#[must_use]
pub const fn is_put_back(version: Version) -> bool {
    version.incarnation.0 & PUT_BACK != 0
}

impl DoubleWrite {
    /// The version under which a write is put back; `None` unless it lies between the two.
    #[must_use]
    pub fn put_back(self, write: Version) -> Option<Version> {
        let (taken, node) = if is_put_back(write) {
            (Hlc(write.hlc.0.saturating_sub(LEAD_MAX - ((write.incarnation.0 >> NODE_BITS) & LEAD_MAX))), write.incarnation.0)
        } else {
            (write.hlc, write.node.0 as u64)
        };
        let closeness = LEAD_MAX.checked_sub(self.repeat.hlc.0.checked_sub(taken.0)?)?;
        let incarnation = Incarnation(PUT_BACK | (closeness << NODE_BITS) | (node & ((1 << NODE_BITS) - 1)));
        (self.first < Version { hlc: taken, ..write } && write < self.repeat).then_some(Version { incarnation, ..self.repeat })
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::NodeId;

    use super::*;

    fn at(hlc: u64, node: u128) -> Version {
        Version { hlc: Hlc(hlc), node: NodeId(node), incarnation: Incarnation(3) }
    }

    #[test]
    fn e13_writes_between_keep_their_order_above_the_repeat_and_below_all_later_ones() {
        let double = DoubleWrite { first: at(10, 1), repeat: at(50, 2) };
        let back = |write| double.put_back(write).expect("it lies between");
        assert!([double.repeat, back(at(20, 9)), back(at(30, 1)), back(at(30, 3)), at(50, 3), at(51, 1)].is_sorted_by(|a, b| a < b));
        for outside in [at(9, 1), double.first, double.repeat, at(51, 1), back(at(20, 9))] {
            assert_eq!(double.put_back(outside), None, "{outside}");
        }
        let third_try = DoubleWrite { repeat: at(70, 3), ..double };
        assert_eq!(third_try.put_back(back(at(20, 9))), third_try.put_back(at(20, 9)));
    }
}
