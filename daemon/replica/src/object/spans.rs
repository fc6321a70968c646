//! Bounds on when the parts of many elements were begun. They show what a filter does to those elements without a visit to each (R15).

use isochrone_ident::{Hlc, NodeId};
use serde::{Deserialize, Serialize};

use super::collection::CollectionKind;
use super::element::{Dot, Element};
use super::elements::{ElementCounts, PartFilter};

/// Bounds on the times at which one node began parts of elements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodeSpan {
    pub(super) node: NodeId,
    pub(super) earliest: Hlc,
    pub(super) latest: Hlc,
}

/// Widens the spans to include an element's parts. A new node is added at the end.
pub(super) fn widen(spans: &mut Vec<NodeSpan>, element: &Element) {
    for dot in element.dots() {
        match spans.iter_mut().find(|span| span.node == dot.node) {
            Some(span) => *span = NodeSpan { earliest: span.earliest.min(dot.at), latest: span.latest.max(dot.at), ..*span },
            None => spans.push(NodeSpan { node: dot.node, earliest: dot.at, latest: dot.at }),
        }
    }
}

/// The parts that a filter keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeptParts {
    All,
    Nothing,
    /// It keeps none that was begun before this time.
    From(Hlc),
}

impl KeptParts {
    /// Applies a filter to the bounds of elements with these counts.
    pub(super) fn of(spans: impl Iterator<Item = NodeSpan>, counts: &ElementCounts, keeps: PartFilter<'_>) -> Self {
        let mut keeps_all = true;
        let mut kept_from = None::<Hlc>;
        for NodeSpan { node, earliest, latest } in spans.filter(|span| span.earliest <= span.latest) {
            for kind in CollectionKind::ALL.into_iter().filter(|kind| counts.len_of(*kind) > 0) {
                for is_live in [false, true] {
                    let first = first_time(earliest, latest, |at| keeps(kind, Dot { at, node }, is_live));
                    keeps_all &= first == Some(earliest);
                    kept_from = kept_from.into_iter().chain(first).min();
                }
            }
        }
        match kept_from {
            None => Self::Nothing,
            Some(_) if keeps_all => Self::All,
            Some(from) => Self::From(from),
        }
    }
}

/// The first time in a range for which `holds` is true. It must then be true for all later ones.
fn first_time(Hlc(mut low): Hlc, Hlc(mut high): Hlc, holds: impl Fn(Hlc) -> bool) -> Option<Hlc> {
    if !holds(Hlc(high)) {
        return None;
    } else if holds(Hlc(low)) {
        return Some(Hlc(low));
    }
    while low < high {
        let middle = low.midpoint(high);
        if holds(Hlc(middle)) {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    Some(Hlc(low))
}
