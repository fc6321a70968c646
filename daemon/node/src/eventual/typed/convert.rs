//! Conversions between the API's and the replica crate's types for typed keys.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::{Datum, FieldDatum, IdempotencyKey, Refusal, RegisterDatum, TypedOp};
use isochrone_ident::{Kind, Namespace, Version};
use isochrone_replica::{Change, ChangeRefused, ClaimId, FieldView, RegisterContext, View};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use crate::eventual::write::IdempotencyRecord;
use crate::wire;

/// The retry delay when a counter has reached its limit of remembered requests. One may have expired by then.
const CLAIM_RETRY_AFTER: Duration = Duration::from_secs(1);

/// The id under which a request is deduplicated. It is the same in every region.
pub(super) fn claim_of(ns: &Namespace, key: &IdempotencyKey) -> ClaimId {
    let mut hash = Xxh3::new();
    hash.update(ns.as_str().as_bytes());
    hash.update(&[0]);
    hash.update(key.as_str().as_bytes());
    ClaimId(hash.digest128())
}

/// Converts a client's operation into a `Change`.
pub(super) fn change_of(op: TypedOp, claim: Option<ClaimId>) -> Result<Change, Refusal> {
    let names = |names: Vec<String>| names.into_iter().map(Bytes::from).collect();
    Ok(match op {
        TypedOp::CounterAdd(add) => Change::Count { add, claim },
        TypedOp::SetUpdate { add, remove } => Change::UpdateSet { add, remove },
        TypedOp::MapUpdate { set, remove, add } => Change::UpdateMap {
            set: set.into_iter().map(|(name, value)| (Bytes::from(name), value)).collect(),
            remove: names(remove),
            add: add.into_iter().map(|(name, amount)| (Bytes::from(name), amount)).collect(),
            claim,
        },
        TypedOp::RegisterPut { value, content_type, context } => {
            let context = context.map(|bytes| context_of(&bytes)).transpose()?;
            Change::PutRegister { value, content_type, context }
        }
    })
}

fn context_of(bytes: &[u8]) -> Result<RegisterContext, Refusal> {
    match postcard::take_from_bytes(bytes) {
        Ok((context, [])) => Ok(context),
        Ok(_) | Err(_) => Err(Refusal::ContextUnknown),
    }
}

/// Whether a change acts on what it observes (E5), so that it needs the state of the key.
pub(super) fn needs_observed_state(change: &Change) -> bool {
    match change {
        Change::Count { .. } => false,
        Change::UpdateSet { remove, .. } | Change::UpdateMap { remove, .. } => !remove.is_empty(),
        Change::PutRegister { context, .. } => context.is_some(),
    }
}

/// Converts a view into the value returned to a client. `None` if a map's field name is not UTF-8.
pub(crate) fn to_datum(view: View) -> Option<Datum> {
    Some(match view {
        View::Counter(value) => Datum::Counter(value),
        View::Set(members) => Datum::Set(members),
        View::Map(fields) => {
            Datum::Map(fields.into_iter().map(|(name, field)| Some((text(name)?, to_field_datum(field)))).collect::<Option<_>>()?)
        }
        View::Register { values, context } => {
            let values = values.into_iter().map(|value| RegisterDatum { value: value.value, content_type: value.content_type }).collect();
            Datum::Register { values, context: wire::encode(&context) }
        }
    })
}

/// Field names come from clients' JSON, so they are UTF-8.
fn text(name: Bytes) -> Option<String> {
    String::from_utf8(name.into()).ok()
}

fn to_field_datum(field: FieldView) -> FieldDatum {
    match field {
        FieldView::Value(value) => FieldDatum::Value(value),
        FieldView::Counter(value) => FieldDatum::Counter(value),
    }
}

/// The value of an empty key of this kind.
pub(super) fn empty(kind: Kind) -> Datum {
    match kind {
        Kind::Counter => Datum::Counter(0),
        Kind::Map => Datum::Map(std::collections::BTreeMap::new()),
        Kind::Register => Datum::Register { values: Vec::new(), context: wire::encode(&RegisterContext::default()) },
        Kind::Set | Kind::Value => Datum::Set(Vec::new()),
    }
}

/// The strong `ETag` of a value. Equal values have the same `ETag` on every node.
pub(crate) fn etag_of(datum: &Datum) -> u128 {
    xxh3_128(&wire::encode(&match datum {
        Datum::Counter(value) => HashedDatum::Counter(*value),
        Datum::Set(members) => HashedDatum::Set(members),
        Datum::Map(fields) => HashedDatum::Map(fields.iter().map(|(name, field)| (name.as_str(), HashedField::of(field))).collect()),
        Datum::Register { values, context } => {
            HashedDatum::Register(values.iter().map(|sibling| (&sibling.value, sibling.content_type.as_deref())).collect(), context)
        }
    }))
}

/// The input of an `ETag`'s hash. Replicas compare `ETag`s, so this encoding must stay fixed even if the API's [`Datum`] changes.
#[derive(serde::Serialize)]
enum HashedDatum<'a> {
    Counter(i64),
    Set(&'a [Bytes]),
    Map(Vec<(&'a str, HashedField<'a>)>),
    Register(Vec<(&'a Bytes, Option<&'a str>)>, &'a Bytes),
}

#[derive(serde::Serialize)]
enum HashedField<'a> {
    Value(&'a Bytes),
    Counter(i64),
}

impl<'a> HashedField<'a> {
    const fn of(field: &'a FieldDatum) -> Self {
        match field {
            FieldDatum::Value(value) => Self::Value(value),
            FieldDatum::Counter(value) => Self::Counter(*value),
        }
    }
}

/// The version that a retried request got on its first attempt, and for a counter its value at that time.
pub(super) fn stored_result(earlier: &[u8], fingerprint: u128) -> Result<(Version, Option<i64>), Refusal> {
    let damaged = |_| Refusal::Internal { detail: "cannot decode the response stored under this idempotency key".into() };
    let (first, rest) = postcard::take_from_bytes::<IdempotencyRecord>(earlier).map_err(damaged)?;
    if first.fingerprint != fingerprint {
        return Err(Refusal::IdempotencyKeyReused);
    }
    let counted = if rest.is_empty() { None } else { Some(postcard::from_bytes(rest).map_err(damaged)?) };
    Ok((first.version, counted))
}

/// Converts a rejected change into the error for the client.
pub(crate) fn refusal_of_change(refused: &ChangeRefused) -> Refusal {
    let too_many = |what: &'static str, max: usize| Refusal::TooMany { what: what.into(), max: max as u64 };
    match refused {
        ChangeRefused::CounterOverflow => Refusal::CounterOverflow,
        ChangeRefused::TooManyClaims { max } => Refusal::CounterFull { max: *max as u64, retry_after: CLAIM_RETRY_AFTER },
        ChangeRefused::TooManyMembers { max } => too_many("members", *max),
        ChangeRefused::MemberTooLong { bytes_max } => Refusal::MemberTooLong { bytes_max: *bytes_max as u64 },
        ChangeRefused::TooManyFields { max } => too_many("fields", *max),
        ChangeRefused::TooManyValues { max } => too_many("concurrent values", *max),
        ChangeRefused::TooLarge { max } => too_many("bytes, which also limits a write plus the data that it replaces", *max),
        ChangeRefused::FieldType { field } => Refusal::FieldType { field: String::from_utf8_lossy(field).into_owned() },
        ChangeRefused::UnknownContext => Refusal::ContextUnknown,
        ChangeRefused::WrongKind { .. } | ChangeRefused::AlreadyCounted | ChangeRefused::Exhausted => {
            Refusal::Internal { detail: Cow::Owned(refused.to_string()) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(text: &str) -> IdempotencyKey {
        IdempotencyKey::new(text).expect("a key")
    }

    #[test]
    fn e1_a_claim_id_depends_only_on_namespace_and_idempotency_key() {
        let (data, other) = (Namespace::new("data").expect("a name"), Namespace::new("other").expect("a name"));
        assert_eq!(claim_of(&data, &key("a")), claim_of(&data, &key("a")));
        assert_ne!(claim_of(&data, &key("a")), claim_of(&data, &key("b")));
        assert_ne!(claim_of(&data, &key("a")), claim_of(&other, &key("a")));
    }

    #[test]
    fn e5_removes_and_replacements_observe_but_adds_do_not() {
        let some = || vec![Bytes::from_static(b"a")];
        assert!(!needs_observed_state(&Change::Count { add: -1, claim: None }), "a daemon changes only its own part of a counter");
        assert!(!needs_observed_state(&Change::UpdateSet { add: some(), remove: Vec::new() }));
        assert!(needs_observed_state(&Change::UpdateSet { add: some(), remove: some() }));
        assert!(needs_observed_state(&Change::UpdateMap { set: Vec::new(), remove: some(), add: Vec::new(), claim: None }));
        let put = |context| Change::PutRegister { value: Bytes::new(), content_type: None, context };
        assert!(!needs_observed_state(&put(None)) && needs_observed_state(&put(Some(RegisterContext::default()))));
    }

    #[test]
    fn a_retry_gets_the_counter_value_of_its_first_attempt() {
        let first = IdempotencyRecord { fingerprint: 7, version: Version::default() };
        let mut bytes = wire::encode(&first).to_vec();
        assert_eq!(stored_result(&bytes, 7), Ok((Version::default(), None)));
        bytes.extend_from_slice(&wire::encode(&-3i64));
        assert_eq!(stored_result(&bytes, 7), Ok((Version::default(), Some(-3))));
        assert_eq!(stored_result(&bytes, 8), Err(Refusal::IdempotencyKeyReused));
        assert!(stored_result(&[], 7).is_err());
    }

    #[test]
    fn a_malformed_register_context_is_rejected() {
        for bytes in [b"\xff\xff\xff".as_slice(), b"\0\0"] {
            let put = TypedOp::RegisterPut { value: Bytes::new(), content_type: None, context: Some(Bytes::from_static(bytes)) };
            assert_eq!(change_of(put, None), Err(Refusal::ContextUnknown));
        }
    }
}
