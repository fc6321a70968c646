//! Records without their contents: a *remote string*, whose bytes only other replicas have (C8), and what remains of an expired value (C7).

use isochrone_ident::{Hlc, Version, WallMicros};

use super::element::Dot;
use super::{CollectionKind, Expiry, RedisObject};
use crate::parts::string_of;
use crate::{Record, State};

/// A shorter string is hardly larger than its record, and every replica has its bytes.
pub const REMOTE_BYTES_MIN: usize = 129;

/// The record of a plain write of a string, without its bytes.
#[must_use]
pub fn remote_string(version: Version, deadline: Option<WallMicros>) -> Record {
    Record::of_object(RedisObject::remote_string(version, deadline))
}

/// The record without the bytes of its string. `None` for a short string, and for anything else.
#[must_use]
pub fn without_bytes(record: &Record) -> Option<Record> {
    let (_, string) = string_of(record)?;
    let is_collection = matches!(&record.state, State::Live(live) if CollectionKind::of_content_type(live).is_some());
    if is_collection || string.len() < REMOTE_BYTES_MIN {
        return None;
    }
    Some(Record::of_object(RedisObject::of_record(record)?.without_bytes()).caused_by(record.causes.clone()))
}

/// Whether the record is a remote string.
#[must_use]
pub fn lacks_bytes(record: &Record) -> bool {
    record.as_object().is_some_and(|object| object.is_remote && object.effective().is_remote)
}

/// The time of the oldest write that a record's contents come from. `None` if it has no contents.
#[must_use]
pub fn oldest_write(record: &Record) -> Option<Hlc> {
    match &record.state {
        State::Live(_) => Some(record.version.hlc),
        State::Tombstone => None,
        State::Typed(typed) => typed.as_object().map_or_else(|| typed.first_write(), |object| object.oldest().map(|dot| dot.at)),
    }
}

/// What must remain of an expired value until it is settled (C7): its version, deadline and removals. A region that has extended the
/// deadline meanwhile brings the contents back.
#[must_use]
pub fn without_contents(record: Record) -> Record {
    Record::changed(Some(record), |object| {
        object.drop_string();
        object.counter = object.counter.filtered(|_, is_live| !is_live);
        object.elements = object.elements.filtered(&|_, _, is_live| !is_live);
    })
}

impl RedisObject {
    pub(crate) fn remote_string(version: Version, deadline: Option<WallMicros>) -> Self {
        let expiry = deadline.map(|deadline| Expiry { set: Dot::of(version), deadline: Some(deadline) });
        Self { is_remote: true, expiry, ..Self::of_plain(version, None) }
    }

    pub(crate) fn without_bytes(&self) -> Self {
        Self { string: None, is_remote: self.has_string(), ..self.clone() }
    }

    /// Whether its base wrote a string, wherever the bytes are.
    pub(super) const fn has_string(&self) -> bool {
        self.string.is_some() || self.is_remote
    }

    pub(super) fn drop_string(&mut self) {
        self.string = None;
        self.is_remote = false;
    }
}
