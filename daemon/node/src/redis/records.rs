//! Conversions between stored values and the entries and effects of Redis commands.

use std::sync::Arc;

use bytes::Bytes;
use isochrone_config::NamespaceSpec;
use isochrone_ident::WallMicros;
use isochrone_redis::{Amount, Effect, Entry, Value, ValueType};
use isochrone_replica::internal::{lacks_bytes, score_of};
use isochrone_replica::{Addend, CollectionKind, Edit, Live, Record, State};

/// A list is encoded like a set, in its order. Only strong keys have lists.
const LIST_CONTENT_TYPE: &str = "application/vnd.isochrone.list";
/// Stands for a value that was not loaded. It is recognized by its address.
static OMITTED_VALUE: [u8; 1] = [0];

pub(super) fn millis_of(deadline: Option<WallMicros>) -> Option<i64> {
    deadline.map(|deadline| deadline.millis().cast_signed())
}

fn deadline_of(at_ms: Option<i64>) -> Option<WallMicros> {
    at_ms.map(|at_ms| WallMicros(0).plus_millis(at_ms.max(1).cast_unsigned()))
}

fn score_text(score: f64) -> Bytes {
    score.to_string().into()
}

fn collection_of(kind: CollectionKind, elements: Vec<(Bytes, Bytes)>) -> Value {
    let elements = elements.into_iter();
    match kind {
        CollectionKind::Hash => Value::Hash(Arc::new(elements.collect())),
        CollectionKind::Set => Value::Set(Arc::new(elements.map(|(member, _)| member).collect())),
        CollectionKind::SortedSet => Value::SortedSet(Arc::new(elements.map(|(member, score)| (member, score_of(&score))).collect())),
    }
}

fn entry_of_live(live: &Live) -> Entry {
    let value = CollectionKind::decode(live).map_or_else(|| Value::String(live.value.clone()), |(kind, all)| collection_of(kind, all));
    Entry { value, expires_at_ms: millis_of(live.expires_at) }
}

/// The entry of a record, whether or not it has expired.
pub(super) fn entry_of(record: &Record) -> Option<Entry> {
    if let State::Live(live) = &record.state {
        return Some(entry_of_live(live));
    }
    let object = record.as_object()?.effective();
    let value = match object.collection_kind() {
        Some(kind) => collection_of(kind, object.elements(kind)),
        None if lacks_bytes(record) => Value::RemoteString,
        None => Value::String(object.string()?),
    };
    Some(Entry { value, expires_at_ms: millis_of(object.deadline()) })
}

/// The entry of a strong key's value, if that is a list.
pub(super) fn list_entry(live: &Live) -> Option<Entry> {
    if live.content_type.as_deref() != Some(LIST_CONTENT_TYPE) {
        return None;
    }
    let (_, elements) = CollectionKind::decode(&Live { content_type: Some(CollectionKind::Set.content_type().into()), ..live.clone() })?;
    let list = elements.into_iter().map(|(element, _)| element).collect();
    Some(Entry { value: Value::List(Arc::new(list)), expires_at_ms: millis_of(live.expires_at) })
}

/// Replaces a string or a hash with an empty string. A delete treats them all alike, but needs the members of a set.
pub(super) fn without_value(record: Record) -> Record {
    let is_replaceable = match (&record.state, record.as_object()) {
        (State::Live(live), _) => live.content_type.as_deref().is_none_or(|text| !text.starts_with("application/vnd.isochrone.")),
        (_, Some(object)) => [object, &*object.effective()].iter().all(|object| match object.collection_kind() {
            Some(kind) => kind == CollectionKind::Hash,
            None => object.string().is_some(),
        }),
        _ => false,
    };
    if !is_replaceable {
        return record;
    }
    Record::live(record.version, Live { value: Bytes::new(), content_type: None, expires_at: record.expires_at() })
}

/// Whether a delete must not load all of a record.
pub(super) fn is_too_large_to_load(record: &Record) -> bool {
    record.bytes() >= 16 << 10
}

/// Reduces a large set or sorted set to what a delete needs, so that one command can delete many. Returns whether it was one.
pub(super) fn omit_members(record: &mut Option<Record>) -> bool {
    let Some(large) = record.take_if(|record| is_too_large_to_load(record)) else { return false };
    *record = Some(isochrone_replica::internal::reduced_for_delete(large));
    true
}

/// Marks the entry of a record that has been through [`without_value`].
pub(super) fn mark_omitted_value(entry: &mut Option<Entry>) {
    if let Some(Entry { value: Value::String(value), .. }) = entry
        && value.is_empty()
    {
        *value = Bytes::from_static(&OMITTED_VALUE);
    }
}

pub(super) fn lacks_value(entry: Option<&Entry>) -> bool {
    matches!(entry, Some(Entry { value: Value::String(value), .. }) if value.as_ptr() == OMITTED_VALUE.as_ptr())
}

/// The entry of `record`, given that of an earlier state of the key.
pub(super) fn updated_entry(earlier: &Record, entry: Entry, record: &Record) -> Option<Entry> {
    let Some((earlier, object)) = earlier.as_object().zip(record.as_object()) else {
        return if earlier.version == record.version { Some(entry) } else { entry_of(record) };
    };
    let (earlier, object, mut entry) = (earlier.effective(), object.effective(), Some(entry));
    let Some(kind) = object.collection_kind().filter(|kind| earlier.collection_kind() == Some(*kind)) else { return entry_of(record) };
    object.differences_from(&earlier, kind, &mut |name, value| {
        let effect = match (kind, value) {
            (_, None) => Effect::Remove(name.clone()),
            (CollectionKind::Hash, Some(value)) => Effect::SetField { field: name.clone(), value },
            (CollectionKind::Set, Some(_)) => Effect::AddMember(name.clone()),
            (CollectionKind::SortedSet, Some(score)) => Effect::SetScore { member: name.clone(), score: score_of(&score) },
        };
        effect.apply_to(&mut entry);
    });
    entry.map(|entry| Entry { expires_at_ms: millis_of(object.deadline()), ..entry })
}

/// The plain form of an entry.
pub(super) fn live_of(entry: &Entry) -> Live {
    let expires_at = deadline_of(entry.expires_at_ms);
    match &entry.value {
        Value::String(value) => Live { value: value.clone(), content_type: None, expires_at },
        Value::Hash(hash) => CollectionKind::Hash.encode(hash.iter().map(|(field, value)| (field.clone(), value.clone())), expires_at),
        Value::Set(set) => CollectionKind::Set.encode(set.iter().map(|member| (member.clone(), Bytes::new())), expires_at),
        Value::SortedSet(set) => {
            CollectionKind::SortedSet.encode(set.iter().map(|(member, score)| (member.clone(), score_text(score))), expires_at)
        }
        Value::List(list) => {
            let as_set = CollectionKind::Set.encode(list.iter().map(|element| (element.clone(), Bytes::new())), expires_at);
            Live { content_type: Some(LIST_CONTENT_TYPE.into()), ..as_set }
        }
        _ => unreachable!("the commands create no other types"),
    }
}

/// The effect that holds a key that has just been written to the namespace's `ttl_max`, if it needs one.
pub(super) fn expiry_cap(spec: &NamespaceSpec, entry: Option<&Entry>, now_ms: i64) -> Option<Effect> {
    let latest_ms = now_ms.saturating_add_unsigned(spec.ttl_max?.as_millis());
    entry?.expires_at_ms.is_none_or(|at_ms| at_ms > latest_ms).then_some(Effect::SetExpiry(Some(latest_ms)))
}

/// Whether the effect replaces the key whatever it holds, so that any daemon can record it.
pub(super) const fn is_plain(effect: &Effect) -> bool {
    matches!(effect, Effect::Replace(_) | Effect::Delete)
}

/// The edit for an effect on part of a key.
pub(super) fn edit_of(effect: Effect) -> Option<Edit> {
    use CollectionKind::{Hash, Set, SortedSet};
    let addend = |by| match by {
        Amount::Integer(by) => Addend::Integer(by),
        Amount::Float(by) => Addend::Float(by),
    };
    Some(match effect {
        Effect::SetExpiry(at_ms) => Edit::Expire(deadline_of(at_ms)),
        Effect::Increment { by, result } => Edit::Increment(addend(by), result),
        Effect::SetField { field, value } => Edit::Set(Hash, field, value),
        Effect::IncrementField { field, by, result } => Edit::IncrementElement(Hash, field, addend(by), result),
        Effect::AddMember(member) => Edit::Set(Set, member, Bytes::new()),
        Effect::SetScore { member, score } => Edit::Set(SortedSet, member, score_text(score)),
        Effect::IncrementScore { member, by, result } => Edit::IncrementElement(SortedSet, member, Addend::Float(by), score_text(result)),
        Effect::Remove(name) => Edit::Remove(name),
        _ => return None,
    })
}

/// Commands that have the same effects at the key's home. `value_type` is the key's type before the effects.
pub(super) fn commands_for(key: &[u8], mut value_type: Option<ValueType>, effects: Vec<Effect>) -> Vec<Vec<Bytes>> {
    let mut commands = Vec::new();
    let mut push = |name: &'static str, arguments: Vec<Bytes>| {
        commands.push([name.into(), Bytes::copy_from_slice(key)].into_iter().chain(arguments).collect());
    };
    let number = |number: i64| Bytes::from(number.to_string());
    let mut effects = effects.into_iter().peekable();
    while let Some(effect) = effects.next() {
        let mut operand = |rounded: f64| match effects.peek() {
            Some(Effect::ExactOperand(text)) => text.clone(),
            _ => score_text(rounded),
        };
        match effect {
            Effect::Replace(Entry { value: Value::String(value), expires_at_ms }) => {
                push("set", std::iter::once(value).chain(expires_at_ms.into_iter().flat_map(|at| ["pxat".into(), number(at)])).collect());
            }
            Effect::Replace(Entry { value, expires_at_ms }) => {
                value_type = Some(value.value_type());
                push("del", Vec::new());
                match value {
                    Value::Hash(hash) => push("hset", hash.iter().flat_map(|(field, value)| [field.clone(), value.clone()]).collect()),
                    Value::Set(set) => push("sadd", set.iter().cloned().collect()),
                    Value::SortedSet(set) => {
                        push("zadd", set.iter().flat_map(|(member, score)| [score_text(score), member.clone()]).collect())
                    }
                    _ => {}
                }
                expires_at_ms.into_iter().for_each(|at_ms| push("pexpireat", vec![number(at_ms)]));
            }
            Effect::Delete => push("del", Vec::new()),
            Effect::SetExpiry(None) => push("persist", Vec::new()),
            Effect::SetExpiry(Some(at_ms)) => push("pexpireat", vec![number(at_ms)]),
            Effect::Increment { by: Amount::Integer(by), .. } => push("incrby", vec![number(by)]),
            Effect::Increment { by: Amount::Float(by), .. } => push("incrbyfloat", vec![operand(by)]),
            Effect::Remove(name) if value_type == Some(ValueType::Hash) => push("hdel", vec![name]),
            Effect::Remove(name) => push(if value_type == Some(ValueType::Set) { "srem" } else { "zrem" }, vec![name]),
            effect => {
                let (of_type, name, arguments) = match effect {
                    Effect::SetField { field, value } => (ValueType::Hash, "hset", vec![field, value]),
                    Effect::IncrementField { field, by: Amount::Integer(by), .. } => (ValueType::Hash, "hincrby", vec![field, number(by)]),
                    Effect::IncrementField { field, by: Amount::Float(by), .. } => {
                        (ValueType::Hash, "hincrbyfloat", vec![field, operand(by)])
                    }
                    Effect::AddMember(member) => (ValueType::Set, "sadd", vec![member]),
                    Effect::SetScore { member, score } => (ValueType::SortedSet, "zadd", vec![score_text(score), member]),
                    Effect::IncrementScore { member, by, .. } => (ValueType::SortedSet, "zincrby", vec![score_text(by), member]),
                    _ => continue,
                };
                value_type = Some(of_type);
                push(name, arguments);
            }
        }
    }
    commands
}
