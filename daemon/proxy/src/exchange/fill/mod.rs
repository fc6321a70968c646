//! Fills: one request to the origin for everybody who wants the same page at the same time (rule H2).

mod body;
mod table;

use std::sync::Arc;

use http::{HeaderMap, StatusCode};
use isochrone_freshness::{NotStored, Stored, selecting_fields};
use isochrone_ident::WallMicros;

use super::failure::OriginFailure;
use super::keep::RequestDeparture;
use crate::cache::{Object, Tag};

pub(crate) use body::{FillBody, FillReader, ReadRange};
pub(crate) use table::{FillLead, FillPlace, FillWait, RunningFills};

/// An answer that may be shared, while its body is still coming.
#[derive(Debug)]
pub(crate) struct ArrivingAnswer {
    /// Its status.
    pub(crate) status: StatusCode,
    /// Its fields, as they will be stored.
    pub(crate) fields: HeaderMap,
    /// The fields of the request that brought it, those that its `Vary` names.
    pub(crate) asked_fields: HeaderMap,
    /// Its freshness.
    pub(crate) stored: Stored,
    /// Why it is only passed on, where it is.
    pub(crate) not_stored: Option<NotStored>,
    /// Its tags.
    pub(crate) tags: Arc<[Tag]>,
    /// What had happened when its request left.
    pub(crate) departure: RequestDeparture,
    /// The announced length of its body.
    pub(crate) length: Option<u64>,
    /// Its body.
    pub(crate) body: Arc<FillBody>,
}

impl ArrivingAnswer {
    /// Whether a request with those fields may share it: its `Vary` fields are the same.
    pub(crate) fn suits(&self, fields: &HeaderMap) -> bool {
        selecting_fields(fields, &self.stored.vary) == self.asked_fields
    }

    /// Whether somebody who comes now may still have it: a long body can outlive its freshness.
    fn may_be_given(&self, now: WallMicros) -> bool {
        self.stored.age(now) < self.stored.lifetime.saturating_add(self.stored.stale_while_revalidate)
    }
}

/// What those who wait for a fill learn first.
#[derive(Debug, Clone)]
pub(crate) enum FillHead {
    /// Nothing yet.
    Waiting,
    /// An answer that may be shared is coming.
    Arrived(Arc<ArrivingAnswer>),
    /// The stored answer still holds.
    Valid(Arc<Object>),
    /// The origin failed.
    Failed(OriginFailure),
    /// The answer is for its asker alone, or takes too long: everybody asks for themselves.
    Alone,
}
