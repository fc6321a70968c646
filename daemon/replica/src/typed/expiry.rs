//! A counter, set, map or register expires as a whole (C2), and gives up its space while a member is away (C7).

use isochrone_ident::Hlc;

use super::{Stamp, Typed};
use crate::Record;

/// Gives a write's deadline to all open lives. Returns whether that changed one. No delta says so: the state must be replicated.
pub fn extend_open_lives(typed: &mut Typed, stamp: &Stamp) -> bool {
    let mut is_extended = false;
    for life in typed.lives.values_mut().filter(|life| life.is_open(stamp.now, stamp.skew_ms)) {
        let before = life.expires_at;
        life.extend(stamp.expires_at);
        is_extended |= life.expires_at != before;
    }
    is_extended
}

/// Whether a write may have extended a life that it did not go into.
#[must_use]
pub fn has_several_lives(typed: &Typed) -> bool {
    typed.lives.len() > 1
}

/// What must remain of an expired key: a floor above its lives. A region that has extended one meanwhile brings it back.
///
/// `None` if the key has writes from both sides of the `stable` time. An absent member then has the key, and lacks some of its removals.
#[must_use]
pub fn without_lives(record: &Record, stable: Hlc) -> Option<Record> {
    let typed = record.as_typed()?;
    if typed.first_write()? <= stable && stable < record.version.hlc {
        return None;
    }
    let floor = Hlc::at(typed.expires_at()?.plus_millis(1)).max(record.version.hlc).max(typed.floor);
    Some(Record::typed(record.version, Typed { floor, ..Typed::empty(typed.kind) }).caused_by(record.causes.clone()))
}
