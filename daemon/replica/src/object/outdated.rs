//! A former replica's copy of a key lacks later removals, which the replicas may have dropped (R2). Merging it would undo them.

use isochrone_ident::Hlc;

use super::cached_value::is_fill_base;
use super::element::{Dot, Element};
use super::elements::Elements;
use super::{Expiry, RedisObject};
use crate::Record;

/// `held` without the parts that a replica has removed, or `None` if it has none. `held` must include `source`, which is that replica's
/// record and has every write up to `complete_through`.
#[must_use]
pub fn without_outdated_parts(held: &Record, source: Option<&Record>, complete_through: Hlc) -> Option<Record> {
    let object = held.as_object()?;
    let source = source.and_then(RedisObject::of_record).unwrap_or_default();
    let through = complete_through.max(source.settled);
    let current_parts = |own: &Element, theirs: Option<&Element>| {
        own.filtered(|dot, is_live| !is_live || dot.at > through || theirs.is_some_and(|theirs| theirs.dots().any(|known| known == dot)))
    };
    // A fill's expiry is dated back with it, so the source may not have it yet.
    let is_settled = |expiry: Expiry| expiry.set.at <= through && !(is_fill_base(object.base) && expiry.set == Dot::of(object.base));
    let current_expiry = |own: Option<Expiry>, theirs| if own.is_some_and(is_settled) { theirs } else { own };
    let mut current = RedisObject {
        counter: current_parts(&object.counter, Some(&source.counter)),
        elements: Elements::default(),
        expiry: current_expiry(object.expiry, source.expiry),
        seen_expiry: current_expiry(object.seen_expiry, source.seen_expiry),
        ..object.clone()
    };
    object.elements.for_each(&mut |item| {
        let element = current_parts(&item.element, source.elements.get(item.kind, &item.name));
        if !element.is_empty() {
            current.elements.insert(item.kind, item.name.clone(), element);
        }
    });
    current.elements.prune(current.settled);
    if object.string_logged_at() <= through && object.base != source.base {
        current.drop_string();
    }
    (current != *object).then(|| Record::of_object(current).caused_by(held.causes.clone()))
}
