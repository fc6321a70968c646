//! Compressed copies of what is stored: made once, off the threads that serve, and given to those who can read them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use foldhash::fast::FixedState;
use http::header::{ETAG, IF_NONE_MATCH};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use isochrone_freshness::Asked;
use isochrone_ident::{WallMicros, lock};
use tokio::time::Instant;

use super::ProxyInner;
use super::fill::ReadRange;
use super::give::GivenHead;
use super::quest::FillErrand;
use crate::cache::{AcceptedEncodings, EncodedBody, Encoding, Object, StoredBody, is_compressible, vary_by_encoding};

/// So many copies are made at a time; whoever comes later gets what there is.
const COPIES_MAX: usize = 4;

/// A copy for which there was no room is not made again before that.
const PAUSE: Duration = Duration::from_secs(60);

/// So many copies are remembered as made.
const REMEMBERED_MAX: usize = 4096;

/// Which page, which encoding, and when the original was received: a new one needs new copies.
type CopyName = (u128, Encoding, WallMicros);

/// The copies that are being made, or were of late.
#[derive(Debug, Default)]
pub(super) struct CopyJobs(Mutex<HashMap<CopyName, Option<Instant>, FixedState>>);

impl CopyJobs {
    /// Whether that copy is to be made now, by whoever asks.
    fn begin(&self, copy: CopyName) -> bool {
        let now = Instant::now();
        let mut jobs = self.jobs();
        if jobs.len() >= REMEMBERED_MAX {
            jobs.retain(|_, done| done.is_none_or(|done| now < done + PAUSE));
        }
        let is_known = jobs.get(&copy).is_some_and(|done| done.is_none_or(|done| now < done + PAUSE));
        let running = jobs.values().filter(|done| done.is_none()).count();
        if is_known || running >= COPIES_MAX || jobs.len() >= REMEMBERED_MAX {
            return false;
        }
        jobs.insert(copy, None);
        true
    }

    fn end(&self, copy: CopyName) {
        self.jobs().insert(copy, Some(Instant::now()));
    }

    fn jobs(&self) -> MutexGuard<'_, HashMap<CopyName, Option<Instant>, FixedState>> {
        lock(&self.0)
    }
}

/// Whether visitors who accept other encodings may get other bytes of an answer that is still coming.
pub(super) fn may_be_compressed(fields: &HeaderMap, length: Option<u64>) -> bool {
    static SOME: [u8; 4096] = [0; 4096];
    let length = length.and_then(|length| usize::try_from(length).ok()).unwrap_or(SOME.len()).min(SOME.len());
    is_compressible(fields, &StoredBody::whole(Bytes::from_static(&SOME[..length])))
}

impl ProxyInner {
    /// A stored answer in the encoding that the visitor likes best, as far as it was made. `None`: only a part is stored, and not the one that is asked for.
    pub(super) fn give_encoded(
        self: &Arc<Self>,
        quest: &FillErrand,
        object: &Object,
        now: WallMicros,
    ) -> Option<(Response<Option<ReadRange>>, StoredBody)> {
        let original = GivenHead::of(object);
        if !quest.errand.policy.is_compressed || !is_compressible(&object.fields, &object.body) {
            return Some((original.give(&quest.asked(), now)?, object.body.clone()));
        }
        let accepted = quest.accepted_encodings();
        let tags = quest.errand.head.headers.get(IF_NONE_MATCH);
        let mut response = match tags {
            None => original.give(&quest.asked(), now)?,
            // The visitor may have a copy, which holds for as long as the original does.
            Some(tags) => {
                let mut fields = quest.errand.head.headers.clone();
                fields.insert(IF_NONE_MATCH, accepted.with_originals(tags));
                original.give(&Asked { fields: &fields, ..quest.asked() }, now)?
            }
        };
        vary_by_encoding(response.headers_mut());
        if response.status() == StatusCode::NOT_MODIFIED {
            let tag_of_copy = |tag: &HeaderValue| accepted.tag_of_copy(tags?, tag);
            if let Some(tag) = response.headers().get(ETAG).and_then(tag_of_copy) {
                response.headers_mut().insert(ETAG, tag);
            }
        } else if !quest.has_range()
            && let Some(copy) = self.copy_for(quest, object, accepted)
        {
            let plain = Asked { fields: quest.whole_fields(), ..quest.asked() };
            return Some((GivenHead::of(&copy).give(&plain, now)?, copy.body));
        }
        Some((response, object.body.clone()))
    }

    /// The best copy that there is. A better one is made for those who come later.
    fn copy_for(self: &Arc<Self>, quest: &FillErrand, object: &Object, accepted: AcceptedEncodings) -> Option<Object> {
        let best = accepted.best()?;
        object.encoded(best).or_else(|| {
            self.make_copy(quest, object, best);
            Encoding::ALL.into_iter().filter(|encoding| accepted.has(*encoding)).find_map(|encoding| object.encoded(encoding))
        })
    }

    /// Makes the copy that the visitor would have liked, once the original is stored.
    pub(super) fn make_first_copy(self: &Arc<Self>, quest: &FillErrand, object: &Object) {
        if quest.errand.policy.is_compressed
            && is_compressible(&object.fields, &object.body)
            && let Some(best) = quest.accepted_encodings().best()
        {
            self.make_copy(quest, object, best);
        }
    }

    fn make_copy(self: &Arc<Self>, quest: &FillErrand, object: &Object, encoding: Encoding) {
        let key = quest.errand.key.clone();
        let copy = (key.hash, encoding, object.stored.received);
        if !self.copies.begin(copy) {
            return;
        }
        let (inner, object) = (self.clone(), object.clone());
        self.background.spawn_blocking(move || {
            if let Some(bytes) = object.body.joined() {
                let body = StoredBody::of_pieces(vec![encoding.compress(&bytes)]);
                inner.add_encoded(&key, &object, &EncodedBody { encoding, body });
            }
            inner.copies.end(copy);
        });
    }
}
