//! Converts counters, sets, maps and registers to NDJSON lines, and computes the updates that make a key match its line.
//!
//! A line is an `update` operation of the batch API, so an exported file can be sent unchanged as a batch to an empty namespace. An import
//! compares first, so importing twice changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use isochrone_ident::Kind;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// All kinds except plain values.
pub(super) const KINDS: [Kind; 4] = [Kind::Counter, Kind::Set, Kind::Map, Kind::Register];

/// The query string for reading a key's state. For a map, it makes the daemon report which numeric fields are counters.
pub(super) const fn query(kind: Kind) -> &'static str {
    if matches!(kind, Kind::Map) { "?counters=true" } else { "" }
}

/// An update that moves a key towards the state in its line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TypedUpdate {
    /// The request body.
    pub(super) body: Vec<u8>,
    /// Whether another update has to follow.
    pub(super) is_partial: bool,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedCounter {
    add: i64,
}

#[derive(Debug, Deserialize)]
struct CounterState {
    value: i64,
}

/// A set member. It is normalized to text if it is valid UTF-8, even if it was given as base64.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "AnyMember", untagged)]
enum ExportedMember {
    Text(String),
    Base64 { base64: String },
}

#[derive(Deserialize)]
#[serde(untagged)]
enum AnyMember {
    Plain(String),
    Text { text: String },
    Base64 { base64: String },
}

impl From<AnyMember> for ExportedMember {
    fn from(member: AnyMember) -> Self {
        match member {
            AnyMember::Plain(text) | AnyMember::Text { text } => Self::Text(text),
            AnyMember::Base64 { base64 } => match BASE64.decode(&base64).map(String::from_utf8) {
                Ok(Ok(text)) => Self::Text(text),
                _ => Self::Base64 { base64 },
            },
        }
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ExportedSet {
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    add: BTreeSet<ExportedMember>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    remove: BTreeSet<ExportedMember>,
}

#[derive(Debug, Default, Deserialize)]
struct SetState {
    members: BTreeSet<ExportedMember>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ExportedMap {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    set: BTreeMap<String, Box<RawValue>>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    add: BTreeMap<String, i64>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    remove: BTreeSet<String>,
}

#[derive(Debug, Default, Deserialize)]
struct MapState {
    fields: BTreeMap<String, Box<RawValue>>,
    /// Which fields are counters.
    #[serde(default)]
    counters: BTreeSet<String>,
}

impl MapState {
    /// Returns the update that creates this map from scratch.
    fn into_body(self) -> Result<ExportedMap, serde_json::Error> {
        let mut body = ExportedMap::default();
        for (name, current) in self.fields {
            if self.counters.contains(&name) {
                body.add.insert(name, serde_json::from_str(current.get())?);
            } else {
                body.set.insert(name, current);
            }
        }
        Ok(body)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedSibling {
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
}

#[derive(Serialize)]
struct ExportedRegister<'a> {
    #[serde(flatten)]
    value: &'a ExportedSibling,
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
struct RegisterState {
    values: Vec<ExportedSibling>,
    context: String,
}

/// Converts the daemon's response for a key to the updates that recreate it, one per line. A register has one per value, and an empty set
/// or map has none.
///
/// # Errors
/// Fails if the response has an unexpected format.
pub(super) fn updates(kind: Kind, response: &[u8]) -> Result<Vec<Vec<u8>>, serde_json::Error> {
    let bodies = match kind {
        Kind::Value => Vec::new(),
        Kind::Counter => vec![serde_json::to_vec(&ExportedCounter { add: serde_json::from_slice::<CounterState>(response)?.value })?],
        Kind::Set => {
            let add = serde_json::from_slice::<SetState>(response)?.members;
            if add.is_empty() { Vec::new() } else { vec![serde_json::to_vec(&ExportedSet { add, ..ExportedSet::default() })?] }
        }
        Kind::Map => {
            let current: MapState = serde_json::from_slice(response)?;
            if current.fields.is_empty() { Vec::new() } else { vec![serde_json::to_vec(&current.into_body()?)?] }
        }
        Kind::Register => {
            let current: RegisterState = serde_json::from_slice(response)?;
            current.values.iter().map(serde_json::to_vec).collect::<Result<_, _>>()?
        }
    };
    Ok(bodies)
}

/// Returns the next update that makes a key match `body`, or `None` if it already matches.
///
/// `response` is the key's current state, or `None` if it does not exist. For a register, the first line (`is_first`) replaces all values,
/// and each later line adds a sibling.
///
/// # Errors
/// Fails if `body` or `response` has an unexpected format.
pub(super) fn update(kind: Kind, body: &[u8], response: Option<&[u8]>, is_first: bool) -> Result<Option<TypedUpdate>, serde_json::Error> {
    match kind {
        Kind::Value => Ok(None),
        Kind::Counter => {
            let current = response.map(serde_json::from_slice::<CounterState>).transpose()?;
            let change = counter(serde_json::from_slice::<ExportedCounter>(body)?.add, current.map(|current| current.value));
            written(change.map(|(add, is_partial)| (ExportedCounter { add }, is_partial)))
        }
        Kind::Set => {
            let wanted: ExportedSet = serde_json::from_slice(body)?;
            let current = response.map(serde_json::from_slice::<SetState>).transpose()?.unwrap_or_default().members;
            let change = ExportedSet { add: &wanted.add - &current, remove: &current - &wanted.add };
            written((!change.add.is_empty() || !change.remove.is_empty()).then_some((change, false)))
        }
        Kind::Map => {
            let current = response.map(serde_json::from_slice::<MapState>).transpose()?.unwrap_or_default().into_body()?;
            written(map(serde_json::from_slice(body)?, &current))
        }
        Kind::Register => {
            let wanted: ExportedSibling = serde_json::from_slice(body)?;
            let current = response.map(serde_json::from_slice::<RegisterState>).transpose()?.unwrap_or_default();
            let is_present = if is_first { current.values == [wanted.clone()] } else { current.values.contains(&wanted) };
            let context = Some(current.context).filter(|context| is_first && !context.is_empty());
            written((!is_present).then_some((ExportedRegister { value: &wanted, context }, false)))
        }
    }
}

fn written(update: Option<(impl Serialize, bool)>) -> Result<Option<TypedUpdate>, serde_json::Error> {
    update.map(|(body, is_partial)| Ok(TypedUpdate { body: serde_json::to_vec(&body)?, is_partial })).transpose()
}

/// Returns the delta to add, and whether more has to be added afterwards. The difference of two `i64` values can need 65 bits.
fn counter(wanted: i64, current: Option<i64>) -> Option<(i64, bool)> {
    let Some(current) = current else { return Some((wanted, false)) };
    let add = wanted.saturating_sub(current);
    (add != 0).then(|| (add, current.wrapping_add(add) != wanted))
}

/// Returns the update for a map, and whether another has to follow. A field that changes between counter and plain value is removed first.
fn map(wanted: ExportedMap, current: &ExportedMap) -> Option<(ExportedMap, bool)> {
    let no_values = current.set.keys().filter(|name| !wanted.set.contains_key(*name));
    let no_counters = current.add.keys().filter(|name| !wanted.add.contains_key(*name));
    let remove: BTreeSet<String> = no_values.chain(no_counters).cloned().collect();
    let mut is_partial = wanted.set.keys().chain(wanted.add.keys()).any(|name| remove.contains(name));
    let is_new = |name: &String, value: &RawValue| current.set.get(name).is_none_or(|current| current.get() != value.get());
    let set = wanted.set.into_iter().filter(|(name, value)| !remove.contains(name) && is_new(name, value)).collect();
    let mut add = BTreeMap::new();
    for (name, value) in wanted.add.into_iter().filter(|(name, _)| !remove.contains(name)) {
        if let Some((difference, is_more)) = counter(value, current.add.get(&name).copied()) {
            is_partial |= is_more;
            add.insert(name, difference);
        }
    }
    let change = ExportedMap { set, add, remove };
    (!change.set.is_empty() || !change.add.is_empty() || !change.remove.is_empty()).then_some((change, is_partial))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the updates that an import sends if its reads return `responses` in turn.
    fn updates_sent(kind: Kind, line: &str, responses: &[Option<&str>], is_first: bool) -> Vec<String> {
        let bodies = responses.iter().map_while(|response| {
            let update = update(kind, line.as_bytes(), response.map(str::as_bytes), is_first).expect("of the form");
            update.map(|update| format!("{}{}", String::from_utf8(update.body).expect("text"), if update.is_partial { " ..." } else { "" }))
        });
        bodies.collect()
    }

    fn lines(kind: Kind, response: &str) -> Vec<String> {
        let bodies = updates(kind, response.as_bytes()).expect("of the form");
        bodies.into_iter().map(|body| String::from_utf8(body).expect("text")).collect()
    }

    #[test]
    fn a_line_is_an_update_that_creates_the_key() {
        assert_eq!(lines(Kind::Counter, r#"{"value":-7}"#), [r#"{"add":-7}"#]);
        assert_eq!(lines(Kind::Set, r#"{"members":["b",{"base64":"/w=="},"a"]}"#), [r#"{"add":["a","b",{"base64":"/w=="}]}"#]);
        let map = r#"{"fields":{"n":2,"price":1.10,"stars":3},"counters":["n"]}"#;
        assert_eq!(lines(Kind::Map, map), [r#"{"set":{"price":1.10,"stars":3},"add":{"n":2}}"#]);
        let register = r#"{"values":[{"text":"x","content_type":"text/css"},{"base64":"/w=="}],"context":"AQI="}"#;
        assert_eq!(lines(Kind::Register, register), [r#"{"text":"x","content_type":"text/css"}"#, r#"{"base64":"/w=="}"#]);
        assert!(lines(Kind::Set, r#"{"members":[]}"#).is_empty() && lines(Kind::Map, r#"{"fields":{}}"#).is_empty());
    }

    #[test]
    fn a_counter_reaches_its_value_and_is_not_incremented_twice() {
        assert_eq!(updates_sent(Kind::Counter, r#"{"add":7}"#, &[None, Some(r#"{"value":7}"#)], true), [r#"{"add":7}"#]);
        assert_eq!(updates_sent(Kind::Counter, r#"{"add":7}"#, &[Some(r#"{"value":10}"#)], true), [r#"{"add":-3}"#]);
        let far = [Some(r#"{"value":-9223372036854775808}"#), Some(r#"{"value":-1}"#)];
        let steps = [r#"{"add":9223372036854775807} ..."#, r#"{"add":9223372036854775807}"#];
        assert_eq!(updates_sent(Kind::Counter, r#"{"add":9223372036854775806}"#, &far, true), steps);
    }

    #[test]
    fn a_set_keeps_what_its_line_names_and_nothing_else() {
        let line = r#"{"add":["a",{"text":"b"},{"base64":"Yw=="}]}"#;
        assert_eq!(updates_sent(Kind::Set, line, &[Some(r#"{"members":["b","c","d"]}"#)], true), [r#"{"add":["a"],"remove":["d"]}"#]);
        assert!(updates_sent(Kind::Set, line, &[Some(r#"{"members":["a","b","c"]}"#)], true).is_empty());
    }

    #[test]
    fn a_field_that_changes_type_is_removed_before_it_is_written() {
        let line = r#"{"set":{"v":1,"kept":2},"add":{"n":5}}"#;
        let responses = [Some(r#"{"fields":{"v":3,"n":5,"kept":2,"old":0},"counters":["v"]}"#), Some(r#"{"fields":{"kept":2}}"#)];
        let steps = [r#"{"remove":["n","old","v"]} ..."#, r#"{"set":{"v":1},"add":{"n":5}}"#];
        assert_eq!(updates_sent(Kind::Map, line, &responses, true), steps);
        let there = r#"{"fields":{"v":1,"n":5,"kept":2},"counters":["n"]}"#;
        assert!(updates_sent(Kind::Map, line, &[Some(there)], true).is_empty());
    }

    #[test]
    fn the_first_line_of_a_register_replaces_its_values_and_later_lines_add_siblings() {
        let current = r#"{"values":[{"text":"old"},{"text":"x"}],"context":"AQI="}"#;
        assert_eq!(updates_sent(Kind::Register, r#"{"text":"x"}"#, &[Some(current)], true), [r#"{"text":"x","context":"AQI="}"#]);
        assert!(updates_sent(Kind::Register, r#"{"text":"x"}"#, &[Some(current)], false).is_empty());
        assert_eq!(updates_sent(Kind::Register, r#"{"text":"y"}"#, &[Some(current)], false), [r#"{"text":"y"}"#]);
        assert_eq!(updates_sent(Kind::Register, r#"{"text":"x"}"#, &[None], true), [r#"{"text":"x"}"#]);
    }

    #[test]
    fn a_body_in_the_wrong_format_is_rejected() {
        for (kind, line) in [
            (Kind::Counter, r#"{"value":7}"#),
            (Kind::Set, r#"{"members":[]}"#),
            (Kind::Map, r#"{"fields":{}}"#),
            (Kind::Register, r#"{"a":1}"#),
        ] {
            assert!(update(kind, line.as_bytes(), None, true).is_err(), "{line}");
        }
    }
}
