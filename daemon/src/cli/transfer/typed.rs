//! Counters, sets, maps and registers as lines, and the updates that make a key what its line says.
//!
//! A line is what a batch's update is in the contract: into an empty namespace a file can be sent as it is. An import compares first, so that a second one changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use isochrone_ident::Kind;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// The kinds that are no values.
pub(super) const KINDS: [Kind; 4] = [Kind::Counter, Kind::Set, Kind::Map, Kind::Register];

/// What is added to the path of a key when its state is read: of a map's numbers only the daemon knows which are counters.
pub(super) const fn query(kind: Kind) -> &'static str {
    if matches!(kind, Kind::Map) { "?counters=true" } else { "" }
}

/// An update that brings a key nearer to its line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TypedUpdate {
    /// What the key's path takes.
    pub(super) body: Vec<u8>,
    /// Whether another one has to follow.
    pub(super) is_partial: bool,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedCounter {
    add: i64,
}

#[derive(Debug, Deserialize)]
struct CounterHeld {
    value: i64,
}

/// A member of a set. As text where it is some, however it was written.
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
struct SetHeld {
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
struct MapHeld {
    fields: BTreeMap<String, Box<RawValue>>,
    /// Which fields are counters.
    #[serde(default)]
    counters: BTreeSet<String>,
}

impl MapHeld {
    /// The update that makes it out of nothing.
    fn into_body(self) -> Result<ExportedMap, serde_json::Error> {
        let mut body = ExportedMap::default();
        for (name, held) in self.fields {
            if self.counters.contains(&name) {
                body.add.insert(name, serde_json::from_str(held.get())?);
            } else {
                body.set.insert(name, held);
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
struct RegisterHeld {
    values: Vec<ExportedSibling>,
    context: String,
}

/// The updates that make a key what the daemon's answer says of it, one a line: several for a register with several values, none for a set or map without content.
///
/// # Errors
/// When the answer is of another form.
pub(super) fn updates(kind: Kind, answer: &[u8]) -> Result<Vec<Vec<u8>>, serde_json::Error> {
    let bodies = match kind {
        Kind::Value => Vec::new(),
        Kind::Counter => vec![serde_json::to_vec(&ExportedCounter { add: serde_json::from_slice::<CounterHeld>(answer)?.value })?],
        Kind::Set => {
            let add = serde_json::from_slice::<SetHeld>(answer)?.members;
            if add.is_empty() { Vec::new() } else { vec![serde_json::to_vec(&ExportedSet { add, ..ExportedSet::default() })?] }
        }
        Kind::Map => {
            let held: MapHeld = serde_json::from_slice(answer)?;
            if held.fields.is_empty() { Vec::new() } else { vec![serde_json::to_vec(&held.into_body()?)?] }
        }
        Kind::Register => {
            let held: RegisterHeld = serde_json::from_slice(answer)?;
            held.values.iter().map(serde_json::to_vec).collect::<Result<_, _>>()?
        }
    };
    Ok(bodies)
}

/// What is still to be done so that a key is what its line's body says; `None`: nothing. `answer` is what the daemon tells of the key, `None` where it is absent. A register's line that is not its
/// `first` stands beside those before it.
///
/// # Errors
/// When body or answer are of another form.
pub(super) fn update(kind: Kind, body: &[u8], answer: Option<&[u8]>, is_first: bool) -> Result<Option<TypedUpdate>, serde_json::Error> {
    match kind {
        Kind::Value => Ok(None),
        Kind::Counter => {
            let held = answer.map(serde_json::from_slice::<CounterHeld>).transpose()?;
            let change = counter(serde_json::from_slice::<ExportedCounter>(body)?.add, held.map(|held| held.value));
            written(change.map(|(add, is_partial)| (ExportedCounter { add }, is_partial)))
        }
        Kind::Set => {
            let wanted: ExportedSet = serde_json::from_slice(body)?;
            let held = answer.map(serde_json::from_slice::<SetHeld>).transpose()?.unwrap_or_default().members;
            let change = ExportedSet { add: &wanted.add - &held, remove: &held - &wanted.add };
            written((!change.add.is_empty() || !change.remove.is_empty()).then_some((change, false)))
        }
        Kind::Map => {
            let held = answer.map(serde_json::from_slice::<MapHeld>).transpose()?.unwrap_or_default().into_body()?;
            written(map(serde_json::from_slice(body)?, &held))
        }
        Kind::Register => {
            let wanted: ExportedSibling = serde_json::from_slice(body)?;
            let held = answer.map(serde_json::from_slice::<RegisterHeld>).transpose()?.unwrap_or_default();
            let is_there = if is_first { held.values == [wanted.clone()] } else { held.values.contains(&wanted) };
            let context = Some(held.context).filter(|context| is_first && !context.is_empty());
            written((!is_there).then_some((ExportedRegister { value: &wanted, context }, false)))
        }
    }
}

fn written(update: Option<(impl Serialize, bool)>) -> Result<Option<TypedUpdate>, serde_json::Error> {
    update.map(|(body, is_partial)| Ok(TypedUpdate { body: serde_json::to_vec(&body)?, is_partial })).transpose()
}

/// What to add, and whether that is not all: a difference may take 65 bits.
fn counter(wanted: i64, held: Option<i64>) -> Option<(i64, bool)> {
    let Some(held) = held else { return Some((wanted, false)) };
    let add = wanted.saturating_sub(held);
    (add != 0).then(|| (add, held.wrapping_add(add) != wanted))
}

/// A field that is a counter and shall be a value, or the other way round, is removed first.
fn map(wanted: ExportedMap, held: &ExportedMap) -> Option<(ExportedMap, bool)> {
    let no_values = held.set.keys().filter(|name| !wanted.set.contains_key(*name));
    let no_counters = held.add.keys().filter(|name| !wanted.add.contains_key(*name));
    let remove: BTreeSet<String> = no_values.chain(no_counters).cloned().collect();
    let mut is_partial = wanted.set.keys().chain(wanted.add.keys()).any(|name| remove.contains(name));
    let is_new = |name: &String, value: &RawValue| held.set.get(name).is_none_or(|held| held.get() != value.get());
    let set = wanted.set.into_iter().filter(|(name, value)| !remove.contains(name) && is_new(name, value)).collect();
    let mut add = BTreeMap::new();
    for (name, value) in wanted.add.into_iter().filter(|(name, _)| !remove.contains(name)) {
        if let Some((difference, is_more)) = counter(value, held.add.get(&name).copied()) {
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

    /// Bodies that are asked for in turn, as a daemon would that does what each says and then holds what `answers` has next.
    fn asked(kind: Kind, line: &str, answers: &[Option<&str>], is_first: bool) -> Vec<String> {
        let bodies = answers.iter().map_while(|answer| {
            let update = update(kind, line.as_bytes(), answer.map(str::as_bytes), is_first).expect("of the form");
            update.map(|update| format!("{}{}", String::from_utf8(update.body).expect("text"), if update.is_partial { " ..." } else { "" }))
        });
        bodies.collect()
    }

    fn lines(kind: Kind, answer: &str) -> Vec<String> {
        let bodies = updates(kind, answer.as_bytes()).expect("of the form");
        bodies.into_iter().map(|body| String::from_utf8(body).expect("text")).collect()
    }

    #[test]
    fn a_line_is_an_update_that_makes_the_key_out_of_nothing() {
        assert_eq!(lines(Kind::Counter, r#"{"value":-7}"#), [r#"{"add":-7}"#]);
        assert_eq!(lines(Kind::Set, r#"{"members":["b",{"base64":"/w=="},"a"]}"#), [r#"{"add":["a","b",{"base64":"/w=="}]}"#]);
        let map = r#"{"fields":{"n":2,"price":1.10,"stars":3},"counters":["n"]}"#;
        assert_eq!(lines(Kind::Map, map), [r#"{"set":{"price":1.10,"stars":3},"add":{"n":2}}"#]);
        let register = r#"{"values":[{"text":"x","content_type":"text/css"},{"base64":"/w=="}],"context":"AQI="}"#;
        assert_eq!(lines(Kind::Register, register), [r#"{"text":"x","content_type":"text/css"}"#, r#"{"base64":"/w=="}"#]);
        assert!(lines(Kind::Set, r#"{"members":[]}"#).is_empty() && lines(Kind::Map, r#"{"fields":{}}"#).is_empty());
    }

    #[test]
    fn a_counter_comes_to_its_value_and_is_not_added_to_twice() {
        assert_eq!(asked(Kind::Counter, r#"{"add":7}"#, &[None, Some(r#"{"value":7}"#)], true), [r#"{"add":7}"#]);
        assert_eq!(asked(Kind::Counter, r#"{"add":7}"#, &[Some(r#"{"value":10}"#)], true), [r#"{"add":-3}"#]);
        let far = [Some(r#"{"value":-9223372036854775808}"#), Some(r#"{"value":-1}"#)];
        let steps = [r#"{"add":9223372036854775807} ..."#, r#"{"add":9223372036854775807}"#];
        assert_eq!(asked(Kind::Counter, r#"{"add":9223372036854775806}"#, &far, true), steps);
    }

    #[test]
    fn a_set_keeps_what_its_line_names_and_nothing_else() {
        let line = r#"{"add":["a",{"text":"b"},{"base64":"Yw=="}]}"#;
        assert_eq!(asked(Kind::Set, line, &[Some(r#"{"members":["b","c","d"]}"#)], true), [r#"{"add":["a"],"remove":["d"]}"#]);
        assert!(asked(Kind::Set, line, &[Some(r#"{"members":["a","b","c"]}"#)], true).is_empty());
    }

    #[test]
    fn a_field_that_was_of_the_other_form_is_removed_before_it_is_written() {
        let line = r#"{"set":{"v":1,"kept":2},"add":{"n":5}}"#;
        let answers = [Some(r#"{"fields":{"v":3,"n":5,"kept":2,"old":0},"counters":["v"]}"#), Some(r#"{"fields":{"kept":2}}"#)];
        let steps = [r#"{"remove":["n","old","v"]} ..."#, r#"{"set":{"v":1},"add":{"n":5}}"#];
        assert_eq!(asked(Kind::Map, line, &answers, true), steps);
        let there = r#"{"fields":{"v":1,"n":5,"kept":2},"counters":["n"]}"#;
        assert!(asked(Kind::Map, line, &[Some(there)], true).is_empty());
    }

    #[test]
    fn the_first_line_of_a_register_replaces_its_values_and_others_stand_beside_it() {
        let held = r#"{"values":[{"text":"old"},{"text":"x"}],"context":"AQI="}"#;
        assert_eq!(asked(Kind::Register, r#"{"text":"x"}"#, &[Some(held)], true), [r#"{"text":"x","context":"AQI="}"#]);
        assert!(asked(Kind::Register, r#"{"text":"x"}"#, &[Some(held)], false).is_empty());
        assert_eq!(asked(Kind::Register, r#"{"text":"y"}"#, &[Some(held)], false), [r#"{"text":"y"}"#]);
        assert_eq!(asked(Kind::Register, r#"{"text":"x"}"#, &[None], true), [r#"{"text":"x"}"#]);
    }

    #[test]
    fn what_is_no_state_is_refused() {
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
