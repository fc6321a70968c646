//! Decides when the leader begins a placement epoch (P3).
//!
//! ```text
//!   members or width changed --settled--> round trips of new regions known, or 3 s --> epoch
//!   a namespace's policy changed --> epoch
//!   otherwise, every 5 s: would other tables be worth a move? --for 5 minutes in a row--> epoch
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::Namespace;
use isochrone_placement::{Candidate, Demand, Placement, RoundTrips};
use tokio::time::Instant;

use crate::log_entry::EpochTables;
use crate::options::{CouncilOptions, Observations};
use crate::state::ClusterState;
use crate::tables::{NextTables, candidates};

/// How long an epoch waits for the round trips of a new region. Its slots would otherwise move twice.
const ROUND_TRIPS_WAIT: Duration = Duration::from_secs(3);
/// With no more regions than this, every region usually holds every slot.
const FEW_REGIONS: usize = 3;
/// How often the tables are compared with the round trips.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);
/// How long other tables must stay better before data moves.
const REVIEW_HOLD: Duration = Duration::from_secs(300);

/// Why an epoch begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EpochCause {
    Members,
    Policy,
    /// The round trips, or the traffic that a table follows.
    RoundTrips,
}

impl EpochCause {
    /// The value of the label `cause`.
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Members => "members",
            Self::Policy => "policy",
            Self::RoundTrips => "weights",
        }
    }
}

/// The result of the last review. It holds until the placement, the round trips or the traffic change.
struct Review {
    at: Instant,
    placement: Arc<Placement>,
    round_trips: RoundTrips,
    demands: BTreeMap<Namespace, Demand>,
    /// Better tables, and since when there have been some.
    better: Option<(EpochTables, Instant)>,
}

/// A new leader starts over, which only delays an epoch.
#[derive(Default)]
pub(crate) struct EpochPlanner {
    /// The basis, members and width of the last tables that were up to date.
    placed: Option<(u64, Vec<Candidate>, u8)>,
    /// A basis that the tables do not have, and since when it has been wanted.
    unsettled: Option<(u64, Instant)>,
    /// Whether the tables were computed without all round trips. Better ones then need not hold.
    is_provisional: bool,
    review: Option<Review>,
}

impl EpochPlanner {
    /// Call this on every member, leader or not, with each state.
    pub(crate) fn observe(&mut self, state: &ClusterState) {
        if self.placed.as_ref().is_none_or(|(basis, ..)| *basis != state.basis) && state.basis == state.basis_of_members() {
            self.placed = Some((state.basis, candidates(state.members.values()), state.file.width));
        }
    }

    /// Call this while another member leads.
    pub(crate) fn reset(&mut self) {
        *self = Self { placed: self.placed.take(), ..Self::default() };
    }

    /// The tables to move to, if an epoch should begin now.
    pub(crate) fn next(&mut self, state: &ClusterState, options: &CouncilOptions) -> Option<(EpochCause, EpochTables)> {
        let is_moving = state.placement.eventual.is_moving() || state.placement.strong.is_moving();
        let seen = &*options.observations;
        let wanted = state.basis_of_members();
        if wanted == state.basis {
            self.unsettled = None;
            let is_up_to_date = state.policies.groups().iter().all(|group| group.is_up_to_date) && state.strong_policies.is_up_to_date();
            if !is_moving && !is_up_to_date {
                return Some((EpochCause::Policy, NextTables::new(state, seen).without(&state.moved_away()).tables()));
            }
            let is_whole = || state.members.keys().all(|&node| node == options.me.node || seen.alive(node));
            if is_moving || !seen.places_by_latency() || !is_whole() {
                self.review = None;
                return None;
            }
            return Some((EpochCause::RoundTrips, self.review(state, seen)?));
        }
        self.review = None;
        let Some((_, since)) = self.unsettled.filter(|(basis, _)| *basis == wanted) else {
            self.unsettled = Some((wanted, Instant::now()));
            return None;
        };
        if since.elapsed() < options.settle || is_moving {
            return None;
        }
        let mut next = NextTables::new(state, seen);
        next.is_removal = self.is_removal(state, &next);
        let lacks_round_trips = seen.places_by_latency() && !next.is_measured();
        if lacks_round_trips && !next.is_removal && next.region_count() > FEW_REGIONS && since.elapsed() < ROUND_TRIPS_WAIT {
            return None;
        }
        self.is_provisional = lacks_round_trips;
        Some((EpochCause::Members, next.tables()))
    }

    /// Whether members have only left since the tables were computed.
    fn is_removal(&self, state: &ClusterState, next: &NextTables<'_>) -> bool {
        let has_only_lost_members = match self.placed.as_ref().filter(|(basis, ..)| *basis == state.basis) {
            Some((_, placed, width)) => {
                *width == next.width && next.candidates.iter().all(|candidate| placed.binary_search(candidate).is_ok())
            }
            None => state.placement.eventual.current().members().len() > next.candidates.len(),
        };
        has_only_lost_members && next.are_all_placed()
    }

    fn review(&mut self, state: &ClusterState, seen: &dyn Observations) -> Option<EpochTables> {
        if self.review.as_ref().is_some_and(|review| review.at.elapsed() < REVIEW_INTERVAL) {
            return None;
        }
        let now = Instant::now();
        let Some(last) = self.review.take() else {
            self.review = Some(Review {
                at: now,
                placement: Arc::default(),
                round_trips: RoundTrips::default(),
                demands: BTreeMap::new(),
                better: None,
            });
            return None;
        };
        let round_trips = seen.round_trips().settled(&last.round_trips);
        let next = NextTables::new(state, seen).with_round_trips(round_trips.clone());
        // A drained member is not placed, and is about to be removed.
        if !next.is_measured() || !next.are_all_placed() {
            return None;
        }
        let better = if Arc::ptr_eq(&last.placement, &state.placement) && last.round_trips == round_trips && last.demands == next.demands {
            last.better
        } else {
            next.improved().map(|tables| (tables, last.better.map_or(now, |(_, since)| since)))
        };
        let is_provisional = std::mem::take(&mut self.is_provisional);
        let due = better.as_ref().filter(|(_, since)| is_provisional || since.elapsed() >= REVIEW_HOLD).map(|(tables, _)| tables.clone());
        self.review = Some(Review { at: now, placement: Arc::clone(&state.placement), round_trips, demands: next.demands, better });
        due
    }
}
