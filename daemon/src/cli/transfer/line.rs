//! A key and what it holds as a line: what a batch's put or update is in the contract, with a value's content type beside it.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use isochrone_ident::{InvalidKind, Key, Kind, Namespace};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::super::keys::{key_member, value_member};

/// The line as it is written. Members that are absent are left out.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct NdjsonLine {
    #[serde(skip_serializing_if = "Option::is_none")]
    op: Option<String>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ns: Option<Namespace>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_encoding: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
}

/// Why a line cannot be imported.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidLine {
    /// Not JSON, or a member that no line has.
    #[error("{0}")]
    Json(#[from] serde_json::Error),
    /// Neither a put nor an update.
    #[error("\"op\" is {0:?}; only \"put\" can be imported, and \"update\" for counters, sets, maps and registers")]
    Op(String),
    /// No such kind of key.
    #[error(transparent)]
    Kind(#[from] InvalidKind),
    /// An update without its body.
    #[error("a {0} has a \"body\", and neither \"text\" nor \"base64\"")]
    Body(Kind),
    /// Two or none of two members of which one is wanted.
    #[error("exactly one of \"{0}\" and \"{1}\" is wanted")]
    OneOf(&'static str, &'static str),
    /// Not base64.
    #[error("\"{0}\" is no base64: {1}")]
    Base64(&'static str, base64::DecodeError),
    /// Not a key.
    #[error(transparent)]
    Key(#[from] isochrone_ident::InvalidName),
}

/// What a line says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NdjsonEntry {
    /// What the key is.
    pub(super) kind: Kind,
    /// The key.
    pub(super) key: Key,
    /// Its value, or the JSON body of the update that makes it out of nothing.
    pub(super) value: Bytes,
    /// What the value is; `None` leaves it to the key's ending.
    pub(super) content_type: Option<String>,
    /// How the value is coded, such as `gzip`; `None`: it is as it is.
    pub(super) content_encoding: Option<String>,
    /// How long it lives from the import on; `None` leaves it to the command line or the namespace.
    pub(super) ttl: Option<Duration>,
}

impl NdjsonEntry {
    /// Reads a line. Its `ns` is not looked at: the import's own says where keys go.
    ///
    /// # Errors
    /// See [`InvalidLine`].
    pub(super) fn parse(line: &[u8]) -> Result<Self, InvalidLine> {
        let line: NdjsonLine = isochrone_edge::json_object(line)?;
        let kind = line.kind.map_or(Ok(Kind::Value), |kind| kind.parse())?;
        if let Some(op) = line.op.filter(|op| op != op_of(kind)) {
            return Err(InvalidLine::Op(op));
        }
        let key = one_of(("key", line.key), ("key_base64", line.key_base64))?;
        let value = match (line.body, &line.text, &line.base64) {
            (Some(body), None, None) if kind != Kind::Value => body.get().as_bytes().to_vec(),
            _ if kind != Kind::Value => return Err(InvalidLine::Body(kind)),
            _ => one_of(("text", line.text), ("base64", line.base64))?,
        };
        let ttl = line.ttl_ms.map(Duration::from_millis);
        Ok(Self {
            kind,
            key: Key::new(key)?,
            value: value.into(),
            content_type: line.content_type,
            content_encoding: line.content_encoding,
            ttl,
        })
    }

    /// The line, without its end.
    ///
    /// # Errors
    /// When the body of an update is no JSON.
    pub(super) fn format(&self, namespace: &Namespace) -> serde_json::Result<Vec<u8>> {
        let mut line = NdjsonLine {
            op: Some(op_of(self.kind).to_owned()),
            kind: (self.kind != Kind::Value).then(|| self.kind.to_string()),
            ns: Some(namespace.clone()),
            content_type: self.content_type.clone(),
            content_encoding: self.content_encoding.clone(),
            ttl_ms: self.ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
            ..NdjsonLine::default()
        };
        match key_member(&self.key) {
            ("key", key) => line.key = Some(key),
            (_, key) => line.key_base64 = Some(key),
        }
        match value_member(&self.value) {
            _ if self.kind != Kind::Value => line.body = Some(serde_json::from_slice(&self.value)?),
            ("text", text) => line.text = Some(text),
            (_, base64) => line.base64 = Some(base64),
        }
        serde_json::to_vec(&line)
    }
}

/// How a batch writes such a key.
const fn op_of(kind: Kind) -> &'static str {
    if matches!(kind, Kind::Value) { "put" } else { "update" }
}

type NdjsonMember = (&'static str, Option<String>);

pub(super) fn one_of(text: NdjsonMember, base64: NdjsonMember) -> Result<Vec<u8>, InvalidLine> {
    match (text.1, base64.1) {
        (Some(text), None) => Ok(text.into_bytes()),
        (None, Some(encoded)) => BASE64.decode(encoded).map_err(|error| InvalidLine::Base64(base64.0, error)),
        _ => Err(InvalidLine::OneOf(text.0, base64.0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_line_is_read_back_as_it_was(
            key in proptest::collection::vec(proptest::prelude::any::<u8>(), 1..50),
            value: Vec<u8>, content_type: Option<String>, content_encoding: Option<String>, ttl: Option<u64>,
        ) {
            let (key, ttl) = (Key::new(key).expect("a key"), ttl.map(Duration::from_millis));
            let entry = NdjsonEntry { kind: Kind::Value, key, value: value.into(), content_type, content_encoding, ttl };
            let line = entry.format(&Namespace::new("data").expect("a name")).expect("JSON");
            proptest::prop_assert!(!line.contains(&b'\n'));
            proptest::prop_assert_eq!(NdjsonEntry::parse(&line).expect("parses"), entry);
        }

        #[test]
        fn any_bytes_are_a_line_or_an_error(bytes: Vec<u8>) {
            let _ = NdjsonEntry::parse(&bytes);
        }
    }

    #[test]
    fn a_line_means_the_same_as_editors_save_it() {
        let plain = NdjsonEntry::parse(br#"{"key":"a","text":"b"}"#).expect("parses");
        assert_eq!(NdjsonEntry::parse(b"\xef\xbb\xbf{\"key\":\"a\",\"text\":\"b\"}\r\n").expect("parses"), plain);
    }

    #[test]
    fn a_counters_line_is_a_batchs_update() {
        let line = br#"{"op":"update","type":"counter","ns":"data","key":"visits","body":{"add":7},"ttl_ms":5}"#;
        let entry = NdjsonEntry::parse(line).expect("parses");
        assert_eq!((entry.kind, &entry.value[..]), (Kind::Counter, &br#"{"add":7}"#[..]));
        assert_eq!(entry.format(&Namespace::new("data").expect("a name")).expect("JSON"), line);
    }

    #[test]
    fn wrong_lines_say_what_is_wrong() {
        let error = |line: &str| NdjsonEntry::parse(line.as_bytes()).expect_err("wrong").to_string();
        assert!(error(r#"{"op":"delete","key":"a"}"#).contains("only \"put\""));
        assert!(error(r#"{"key":"a"}"#).contains("\"text\" and \"base64\""));
        assert!(error(r#"{"key":"a","text":"b","base64":"Yg=="}"#).contains("exactly one"));
        assert!(error(r#"{"key":"a","base64":"?"}"#).contains("no base64"));
        assert!(error(r#"{"op":"put","type":"set","key":"a"}"#).contains("\"update\" for counters"));
        assert!(error(r#"{"type":"set","key":"a","text":"b"}"#).contains("a set has a \"body\""));
        assert!(error(r#"{"type":"list","key":"a","text":"b"}"#).contains("counter, set, map or register"));
        assert!(error(r#"{"key":"","text":"b"}"#).contains("1 to 1024"));
        assert!(error(r#"{"key":"a","text":"b","ttl":5}"#).contains("unknown field"));
    }
}
