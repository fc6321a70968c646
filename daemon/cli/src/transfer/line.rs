//! The NDJSON format of import and export. A line is a `put` or `update` operation of the batch API, plus the value's content type.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use isochrone_ident::{InvalidKind, Key, Kind, Namespace};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::super::keys::{key_member, value_member};

/// The JSON form of a line. Absent fields are omitted.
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
    /// Invalid JSON, or an unknown field.
    #[error("{0}")]
    Json(#[from] serde_json::Error),
    /// Neither a put nor an update.
    #[error("\"op\" is {0:?}; only \"put\" can be imported, and \"update\" for counters, sets, maps and registers")]
    Op(String),
    /// No such kind of key.
    #[error(transparent)]
    Kind(#[from] InvalidKind),
    /// An update without its body.
    #[error("a {0} needs a \"body\", and must not have \"text\" or \"base64\"")]
    Body(Kind),
    /// Both or neither of two alternative fields.
    #[error("exactly one of \"{0}\" and \"{1}\" is required")]
    OneOf(&'static str, &'static str),
    /// Not base64.
    #[error("\"{0}\" is not valid base64: {1}")]
    Base64(&'static str, base64::DecodeError),
    /// Not a key.
    #[error(transparent)]
    Key(#[from] isochrone_ident::InvalidName),
}

/// A parsed line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NdjsonEntry {
    /// The key's data type.
    pub(super) kind: Kind,
    /// The key.
    pub(super) key: Key,
    /// The value, or the JSON body of the update that creates the key from scratch.
    pub(super) value: Bytes,
    /// The value's content type. With `None`, it is guessed from the key's file extension.
    pub(super) content_type: Option<String>,
    /// The value's content encoding, such as `gzip`. `None` means unencoded.
    pub(super) content_encoding: Option<String>,
    /// The TTL, counted from the import. With `None`, `--ttl` or the namespace's default applies.
    pub(super) ttl: Option<Duration>,
}

impl NdjsonEntry {
    /// Parses a line. Its `ns` is ignored, because the import's `--namespace` decides where keys go.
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

    /// Serializes the line, without a newline.
    ///
    /// # Errors
    /// Fails if the body of an update is not JSON.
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

/// The batch operation that writes a key of this kind.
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
        fn a_line_round_trips(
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
    fn a_byte_order_mark_and_crlf_are_accepted() {
        let plain = NdjsonEntry::parse(br#"{"key":"a","text":"b"}"#).expect("parses");
        assert_eq!(NdjsonEntry::parse(b"\xef\xbb\xbf{\"key\":\"a\",\"text\":\"b\"}\r\n").expect("parses"), plain);
    }

    #[test]
    fn a_counter_line_is_a_batch_update() {
        let line = br#"{"op":"update","type":"counter","ns":"data","key":"visits","body":{"add":7},"ttl_ms":5}"#;
        let entry = NdjsonEntry::parse(line).expect("parses");
        assert_eq!((entry.kind, &entry.value[..]), (Kind::Counter, &br#"{"add":7}"#[..]));
        assert_eq!(entry.format(&Namespace::new("data").expect("a name")).expect("JSON"), line);
    }

    #[test]
    fn invalid_lines_have_specific_errors() {
        let error = |line: &str| NdjsonEntry::parse(line.as_bytes()).expect_err("wrong").to_string();
        assert!(error(r#"{"op":"delete","key":"a"}"#).contains("only \"put\""));
        assert!(error(r#"{"key":"a"}"#).contains("\"text\" and \"base64\""));
        assert!(error(r#"{"key":"a","text":"b","base64":"Yg=="}"#).contains("exactly one"));
        assert!(error(r#"{"key":"a","base64":"?"}"#).contains("not valid base64"));
        assert!(error(r#"{"op":"put","type":"set","key":"a"}"#).contains("\"update\" for counters"));
        assert!(error(r#"{"type":"set","key":"a","text":"b"}"#).contains("a set needs a \"body\""));
        assert!(error(r#"{"type":"list","key":"a","text":"b"}"#).contains("counter, set, map or register"));
        assert!(error(r#"{"key":"","text":"b"}"#).contains("1 to 1024"));
        assert!(error(r#"{"key":"a","text":"b","ttl":5}"#).contains("unknown field"));
    }
}
