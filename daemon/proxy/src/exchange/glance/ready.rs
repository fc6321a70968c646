//! Pages whose answers are ready to be sent.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use http::header::{AGE, ETAG, LAST_MODIFIED};
use http::{HeaderMap, HeaderValue, Method, StatusCode, response};
use isochrone_freshness::{Asked, keep_for_not_modified};
use isochrone_ident::WallMicros;

use super::super::ProxyInner;
use super::super::give::GivenHead;
use super::super::outcome::Outcome;
use super::super::quest::FillErrand;
use super::{SentName, plain_outcome};
use crate::cache::{AcceptedEncodings, Content, Encoding, Object, PackedObject, PurgeEpoch, StoredBody, is_compressible, vary_by_encoding};
use crate::front::{GlanceBody, SimpleRequest};
use crate::route::{Origin, PageKey};

/// The index hears this often of a page that is given at a glance, so that it knows what is wanted.
const TOLD_EVERY: u32 = 64;

/// Fields that say a time from now hold for so long.
const TIMED_FIELDS_HOLD: Duration = Duration::from_secs(1);

/// What a page's place in the table rests on. While none of it grows, neither its route nor its answer is another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ReadyBasis {
    table: u64,
    epoch: PurgeEpoch,
    changes: u32,
}

impl ReadyBasis {
    fn now(inner: &ProxyInner, table: u64, page: u128) -> Self {
        Self { table, epoch: inner.cache.epoch(), changes: inner.changes.count(page) }
    }
}

/// A page whose answer is ready.
pub(super) struct ReadyPage {
    proxy: u64,
    is_tls: bool,
    host: Box<[u8]>,
    target: Box<str>,
    key: PageKey,
    basis: ReadyBasis,
    /// The body stays the cache's, which may need the room.
    object: Weak<PackedObject>,
    lifetime: Duration,
    until: WallMicros,
    original: ReadyAnswer,
    /// In the order of [`Encoding::ALL`]; `None` for what is not worth compressing.
    copies: Option<[Option<ReadyAnswer>; Encoding::ALL.len()]>,
    outcome: Outcome,
    looks: u32,
}

/// The heads of one representation, as HTTP/1.1 writes them, without `Age` and `Cache-Status`.
pub(super) struct ReadyAnswer {
    pub(super) head: Bytes,
    pub(super) not_modified: Bytes,
    tag: Option<HeaderValue>,
    modified: Option<HeaderValue>,
}

/// What a request's conditions come to.
pub(super) enum ConditionResult {
    None,
    /// The visitor has just this answer.
    IsUnchanged,
    /// It takes more than a look to say.
    Other,
}

impl ReadyPage {
    /// Makes the one fresh answer of a page ready. `None` where it has another number of them, or where its answer depends on more than its name.
    pub(super) fn new(inner: &ProxyInner, quest: &FillErrand, name: &SentName<'_>, table: u64) -> Option<Self> {
        let key = &quest.errand.key;
        let basis = ReadyBasis::now(inner, table, key.hash);
        let page = inner.cache.packed(key)?;
        let [packed] = page.variants() else { return None };
        let now = (inner.wall)();
        if packed.vary().next().is_some() || !packed.is_whole() || !packed.is_fresh(now) {
            return None;
        }
        let object = packed.unpack();
        // Hits are counted on the long way.
        let hot_from = Some(inner.hot_from(quest, &object.stored).unwrap_or(WallMicros(u64::MAX))).filter(|from| now < *from)?;
        let is_compressed = quest.errand.policy.is_compressed && is_compressible(&object.fields, &object.body);
        let copy = |encoding| object.encoded(encoding).and_then(|copy| ReadyAnswer::new(quest, &copy, is_compressed, now));
        let holds = quest.errand.policy.browser_ttl.map(|_| TIMED_FIELDS_HOLD);
        Some(Self {
            proxy: name.proxy,
            is_tls: name.is_tls,
            host: name.host.into(),
            target: name.target.into(),
            key: key.clone(),
            basis,
            object: Arc::downgrade(packed),
            lifetime: object.stored.lifetime,
            until: holds.map_or(hot_from, |holds| now.plus_millis(holds.as_millis() as u64).min(hot_from)),
            original: ReadyAnswer::new(quest, &object, is_compressed, now)?,
            copies: is_compressed.then(|| Encoding::ALL.map(copy)),
            outcome: plain_outcome(quest),
            looks: 0,
        })
    }

    pub(super) fn has(&self, name: &SentName<'_>) -> bool {
        let own = SentName { proxy: self.proxy, is_tls: self.is_tls, host: &self.host, target: &self.target };
        own == *name
    }

    /// The answer, while it is fresh and still the one that is stored.
    pub(super) fn current(&mut self, inner: &ProxyInner, now: WallMicros) -> Option<Arc<PackedObject>> {
        let object = self.object.upgrade()?;
        let basis = ReadyBasis::now(inner, inner.table_version.load(std::sync::atomic::Ordering::Acquire), self.key.hash);
        self.looks = self.looks.wrapping_add(1);
        if basis.epoch != self.basis.epoch && inner.cache.passes(&object) {
            self.basis.epoch = basis.epoch;
        }
        if basis != self.basis || self.looks.is_multiple_of(TOLD_EVERY) {
            let page = inner.cache.packed(&self.key).filter(|_| basis.table == self.basis.table)?;
            if !matches!(page.variants(), [only] if Arc::ptr_eq(only, &object)) {
                return None;
            }
            self.basis = basis;
        }
        (now < self.until && object.is_fresh(now)).then_some(object)
    }

    /// The representation that suits the visitor best, and its body. `None` where it has to be made first.
    pub(super) fn choose(
        &self,
        object: &PackedObject,
        accept_encoding: Option<&[u8]>,
        accepted: &mut (Vec<u8>, AcceptedEncodings),
    ) -> Option<(&ReadyAnswer, GlanceBody)> {
        let best = match (&self.copies, accept_encoding) {
            (Some(copies), Some(field)) => {
                if accepted.0 != field {
                    *accepted = (field.to_vec(), AcceptedEncodings::parse(field));
                }
                accepted.1.best().map(|best| (best, copies))
            }
            _ => None,
        };
        let Some((best, copies)) = best else { return Some((&self.original, body(object.body())?)) };
        let place = Encoding::ALL.iter().position(|encoding| *encoding == best)?;
        Some((copies[place].as_ref()?, body(object.encoded(best)?.1)?))
    }

    /// Seconds for which it is fresh at that age.
    pub(super) fn ttl(&self, age: Duration) -> u64 {
        self.lifetime.as_secs().saturating_sub(age.as_secs())
    }

    pub(super) fn outcome(&self) -> Outcome {
        self.outcome.clone()
    }

    pub(super) fn origin(&self) -> &Origin {
        self.outcome.origin.as_ref().expect("a page that is stored has an origin")
    }
}

impl ReadyAnswer {
    fn new(quest: &FillErrand, object: &Object, is_compressed: bool, now: WallMicros) -> Option<Self> {
        let asked = Asked { method: &Method::GET, target: &quest.errand.target, fields: quest.whole_fields() };
        let mut response = GivenHead::of(object).give(&asked, now)?;
        if is_compressed {
            vary_by_encoding(response.headers_mut());
        }
        let (whole, _) = response.into_parts();
        let mut not_modified = whole.clone();
        not_modified.status = StatusCode::NOT_MODIFIED;
        keep_for_not_modified(&mut not_modified.headers);
        let ready = |mut head: response::Parts| {
            quest.errand.finish(&mut head);
            head.headers.remove(AGE);
            text(head.status, &head.headers)
        };
        let field = |name| whole.headers.get(name).cloned();
        let (tag, modified) = (field(ETAG), field(LAST_MODIFIED));
        Some(Self { tag, modified, not_modified: ready(not_modified), head: ready(whole) })
    }

    /// Looks at the conditions as far as they are about just this answer.
    pub(super) fn condition(&self, request: &SimpleRequest<'_>) -> ConditionResult {
        let is = |own: &Option<HeaderValue>, asked: &[u8]| own.as_ref().is_some_and(|own| own.as_bytes() == asked);
        match (request.if_none_match, request.if_modified_since) {
            (None, None) => ConditionResult::None,
            (Some(tags), _) if is(&self.tag, tags) => ConditionResult::IsUnchanged,
            (None, Some(date)) if is(&self.modified, date) => ConditionResult::IsUnchanged,
            _ => ConditionResult::Other,
        }
    }
}

fn body(stored: &StoredBody) -> Option<GlanceBody> {
    match &stored.content {
        Content::Whole(bytes) => Some(GlanceBody::Whole(bytes.clone())),
        Content::Pieces(pieces) => Some(GlanceBody::Pieces(pieces.clone())),
        Content::Slices(_) => None,
    }
}

fn text(status: StatusCode, fields: &HeaderMap) -> Bytes {
    let mut text = format!("HTTP/1.1 {} {}\r\n", status.as_u16(), status.canonical_reason().unwrap_or_default()).into_bytes();
    for (name, value) in fields {
        text.extend_from_slice(&[name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    Bytes::from(text.into_boxed_slice())
}
