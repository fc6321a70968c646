//! The JSON representation of counters, sets, maps and registers.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use isochrone_command::{Datum, FieldDatum, RegisterDatum};
use serde::Serialize;
use serde_json::value::RawValue;

use crate::problem::{ApiProblem, Kind};

#[derive(Serialize)]
struct CounterJson {
    value: i64,
}

#[derive(Serialize)]
struct SetJson<'a> {
    members: Vec<MemberJson<'a>>,
}

/// Text where it is UTF-8, else an object that says how it is encoded.
#[derive(Serialize)]
#[serde(untagged)]
enum MemberJson<'a> {
    Text(&'a str),
    Base64 { base64: String },
}

#[derive(Serialize)]
struct MapJson<'a> {
    fields: BTreeMap<&'a str, FieldJson<'a>>,
    /// The fields that are counters, if the client requested the list.
    #[serde(skip_serializing_if = "Option::is_none")]
    counters: Option<Vec<&'a str>>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum FieldJson<'a> {
    Value(&'a RawValue),
    Counter(i64),
}

#[derive(Serialize)]
struct RegisterJson<'a> {
    values: Vec<RegisterValueJson<'a>>,
    context: String,
}

#[derive(Serialize)]
struct RegisterValueJson<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
}

/// Serializes `datum` as a JSON object on one line.
pub(super) fn json(datum: &Datum) -> Result<Box<RawValue>, ApiProblem> {
    json_with(datum, false)
}

/// Like [`json`], and optionally lists a map's counter fields. They look like any other number, but support `add` instead of `set`.
pub(super) fn json_with(datum: &Datum, names_counters: bool) -> Result<Box<RawValue>, ApiProblem> {
    let text = match datum {
        Datum::Counter(value) => serde_json::value::to_raw_value(&CounterJson { value: *value }),
        Datum::Set(members) => serde_json::value::to_raw_value(&SetJson { members: members.iter().map(member).collect() }),
        Datum::Map(fields) => {
            let counters = fields.iter().filter(|(_, held)| matches!(held, FieldDatum::Counter(_))).map(|(name, _)| name.as_str());
            let counters = names_counters.then(|| counters.collect());
            let fields = fields.iter().map(|(name, held)| Ok((name.as_str(), field(held)?))).collect::<Result<_, serde_json::Error>>();
            fields.and_then(|fields| serde_json::value::to_raw_value(&MapJson { fields, counters }))
        }
        Datum::Register { values, context } => {
            serde_json::value::to_raw_value(&RegisterJson { values: values.iter().map(value).collect(), context: STANDARD.encode(context) })
        }
    };
    text.map_err(|e| Kind::Internal.because(format!("cannot serialize the key's value as JSON: {e}")))
}

fn member(bytes: &Bytes) -> MemberJson<'_> {
    std::str::from_utf8(bytes).map_or_else(|_| MemberJson::Base64 { base64: STANDARD.encode(bytes) }, MemberJson::Text)
}

/// The JSON was validated when a client wrote it, but has passed through peers and disks since, so it is validated again.
fn field(held: &FieldDatum) -> Result<FieldJson<'_>, serde_json::Error> {
    match held {
        FieldDatum::Value(text) => serde_json::from_slice(text).map(FieldJson::Value),
        FieldDatum::Counter(value) => Ok(FieldJson::Counter(*value)),
    }
}

fn value(held: &RegisterDatum) -> RegisterValueJson<'_> {
    let text = std::str::from_utf8(&held.value).ok();
    let base64 = if text.is_none() { Some(STANDARD.encode(&held.value)) } else { None };
    RegisterValueJson { text, base64, content_type: held.content_type.as_deref() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_are_not_utf8_are_marked_as_base64() {
        let set = Datum::Set(vec![Bytes::from("a"), Bytes::from(vec![0xff])]);
        assert_eq!(json(&set).expect("JSON").get(), r#"{"members":["a",{"base64":"/w=="}]}"#);
        let values = vec![
            RegisterDatum { value: Bytes::from("x"), content_type: Some("text/css".into()) },
            RegisterDatum { value: Bytes::from(vec![0xff]), content_type: None },
        ];
        let register = Datum::Register { values, context: Bytes::from(vec![1, 2]) };
        let text = r#"{"values":[{"text":"x","content_type":"text/css"},{"base64":"/w=="}],"context":"AQI="}"#;
        assert_eq!(json(&register).expect("JSON").get(), text);
    }

    #[test]
    fn a_fields_json_is_sent_unchanged_and_invalid_json_is_an_error() {
        let map = |text: &'static str| {
            let fields = [("f".to_owned(), FieldDatum::Value(Bytes::from(text))), ("n".to_owned(), FieldDatum::Counter(-2))];
            json(&Datum::Map(fields.into()))
        };
        assert_eq!(map("[1.10,1e400]").expect("JSON").get(), r#"{"fields":{"f":[1.10,1e400],"n":-2}}"#);
        assert_eq!(map("1}").map_err(|problem| problem.kind.name()).expect_err("broken"), "internal");
    }
}
