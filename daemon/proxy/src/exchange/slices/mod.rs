//! Large files in slices (rule H3): a range of one touches only its slices, each of which is fetched once for everybody.
//!
//! ```text
//!   the first whole answer ──feed──> [slice 0][slice 1][slice 2]···      a few slices ahead of its visitor
//!   a range ─────────────────────────────────────> [slice 40][slice 41]  a request each, unless stored or on its way
//! ```
//!
//! All slices of a set have the same strong tag and length. An answer with another one ends the set: where nothing has been sent yet, the visitor gets the new file; where something has, the
//! answer breaks off, since nobody may get a mixture.

mod feed;
mod fetch;
mod read;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use foldhash::fast::FixedState;
use http::HeaderValue;
use isochrone_ident::lock;

use super::ProxyInner;
use super::fill::FillBody;
use super::quest::FillErrand;
use crate::body::BodyError;
use crate::cache::SliceSet;

pub(crate) use feed::SliceProgress;
pub(crate) use fetch::SliceSource;
pub(crate) use read::{SliceReader, sized_body};

/// Files from this length on are kept in slices.
pub(crate) const SLICED_FROM_BYTES: u64 = 8 << 20;

/// A large file, as one request sees it.
#[derive(Clone)]
pub(crate) struct SlicedFile {
    /// The request.
    pub(crate) quest: Arc<FillErrand>,
    /// The strong tag that all slices have.
    pub(crate) tag: HeaderValue,
    /// The slices.
    pub(crate) set: SliceSet,
}

/// The slices that are on their way: by page and place, with the set that they belong to.
#[derive(Debug, Default)]
pub(crate) struct SliceFills(Mutex<HashMap<SliceName, (SliceSet, Arc<FillBody>), FixedState>>);

type SliceName = (u128, u64);

/// The duty to bring a slice. Giving it up tells those who read it.
pub(crate) struct SliceLead {
    inner: Arc<ProxyInner>,
    name: SliceName,
    body: Arc<FillBody>,
}

impl SlicedFile {
    fn name(&self, index: u64) -> SliceName {
        (self.quest.errand.key.hash, index)
    }
}

impl ProxyInner {
    /// The body of a slice that is on its way, and the duty to bring it where it was not.
    fn enter_slice(self: &Arc<Self>, file: &SlicedFile, index: u64) -> (Arc<FillBody>, Option<SliceLead>) {
        let name = file.name(index);
        let mut fills = self.slice_fills.fills();
        if let Some((_, body)) = fills.get(&name).filter(|(set, _)| *set == file.set) {
            return (body.clone(), None);
        }
        let body = Arc::new(FillBody::default());
        fills.insert(name, (file.set, body.clone()));
        (body.clone(), Some(SliceLead { inner: self.clone(), name, body }))
    }
}

impl SliceFills {
    fn fills(&self) -> MutexGuard<'_, HashMap<SliceName, (SliceSet, Arc<FillBody>), FixedState>> {
        lock(&self.0)
    }
}

impl Drop for SliceLead {
    fn drop(&mut self) {
        let mut fills = self.inner.slice_fills.fills();
        if fills.get(&self.name).is_some_and(|(_, body)| Arc::ptr_eq(body, &self.body)) {
            fills.remove(&self.name);
        }
        drop(fills);
        self.body.finish(Err(BodyError::Origin("nobody brings it any more".to_owned())));
    }
}
