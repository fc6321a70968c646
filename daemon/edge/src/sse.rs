//! Encodes a watch's notifications as server-sent events (HTML Living Standard, section 9.2).

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::Stream;
use isochrone_command::{ChangeKind, WatchEvent, WatchNotification, WatchReceiver};
use serde::Serialize;
use serde_json::json;

/// Converts a watcher's notifications into an event stream, with or without values.
pub(crate) fn frames(receiver: WatchReceiver, has_values: bool) -> impl Stream<Item = Bytes> {
    futures_util::stream::unfold(receiver, move |mut receiver| async move { Some((frame(&receiver.next().await?, has_values), receiver)) })
}

/// A notification's lines in the stream.
fn frame(notification: &WatchNotification, has_values: bool) -> Bytes {
    match notification {
        WatchNotification::Event { event, is_resumable } => event_frame(event, has_values, *is_resumable),
        WatchNotification::Gap { reason, cursor } => {
            Bytes::from(format!("{}event: gap\ndata: {}\n\n", id_line(cursor), json!({ "reason": **reason })))
        }
        // A line that starts with a colon is a comment. The client records an id without data, but raises no event.
        WatchNotification::Beat(cursor) => Bytes::from(format!(": beat\n{}\n", cursor.as_deref().map_or_else(String::new, id_line))),
        WatchNotification::End(reason) => Bytes::from(format!(": {}\n\n", reason.replace(['\r', '\n'], " "))),
    }
}

/// An event's lines in the stream. If `is_resumable` is false the cursor is omitted, so a disconnected client resumes from an earlier one.
fn event_frame(event: &WatchEvent, has_value: bool, is_resumable: bool) -> Bytes {
    let whole = event.cached_sse_frame(has_value, || encode(event, has_value));
    // The cursor's line comes first, so that leaving it out copies nothing.
    if is_resumable { whole.clone() } else { whole.slice(id_line(event.cursor()).len()..) }
}

fn encode(event: &WatchEvent, has_value: bool) -> Bytes {
    let (name, value) = match event.happened() {
        ChangeKind::Put(value) => ("put", has_value.then_some(value)),
        ChangeKind::Delete => ("delete", None),
        ChangeKind::Expire => ("expire", None),
    };
    let (key, key_base64) = text_or_base64(event.key().as_bytes());
    let (text, base64) = value.map_or((None, None), |value| text_or_base64(value));
    let data = EventData { key, key_base64, etag: format!("\"{}\"", event.version()), text, base64, evicted: event.is_eviction() };
    let data = serde_json::to_string(&data).expect("strings always serialize");
    Bytes::from(format!("{}event: {name}\ndata: {data}\n\n", id_line(event.cursor())))
}

#[derive(Serialize)]
struct EventData<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    etag: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    evicted: bool,
}

/// Text where it is UTF-8, else base64.
fn text_or_base64(bytes: &[u8]) -> (Option<&str>, Option<String>) {
    std::str::from_utf8(bytes).map_or_else(|_| (None, Some(STANDARD.encode(bytes))), |text| (Some(text), None))
}

/// The `id` line, from which a client resumes.
fn id_line(cursor: &str) -> String {
    format!("id: {cursor}\n")
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{Hlc, Incarnation, Key, NodeId, Version};

    use super::*;

    fn event(key: &[u8], happened: ChangeKind) -> WatchEvent {
        let version = Version { hlc: Hlc(0xa), node: NodeId(2), incarnation: Incarnation(3) };
        WatchEvent::new(Key::new(key.to_vec()).expect("a key"), version, happened, "c1".into())
    }

    fn text(event: &WatchEvent, has_value: bool, is_resumable: bool) -> String {
        String::from_utf8(event_frame(event, has_value, is_resumable).to_vec()).expect("text")
    }

    #[test]
    fn an_event_is_a_few_lines_whatever_its_value_holds() {
        let put = event(b"a", ChangeKind::Put(Bytes::from_static(b"one\ntwo")));
        assert_eq!(
            text(&put, true, true),
            "id: c1\nevent: put\ndata: {\"key\":\"a\",\"etag\":\"\\\"a-2-3\\\"\",\"text\":\"one\\ntwo\"}\n\n"
        );
        assert_eq!(text(&put, false, false), "event: put\ndata: {\"key\":\"a\",\"etag\":\"\\\"a-2-3\\\"\"}\n\n");
        let binary = event(b"\xff", ChangeKind::Put(Bytes::from_static(b"\xfe")));
        assert!(text(&binary, true, true).contains(r#"{"key_base64":"/w==","etag":"\"a-2-3\"","base64":"/g=="}"#));
        assert!(text(&event(b"a", ChangeKind::Expire), true, false).starts_with("event: expire\ndata: {\"key\":\"a\",\"etag\""));
    }

    #[test]
    fn all_watchers_share_one_encoding() {
        let put = event(b"a", ChangeKind::Put(Bytes::from_static(b"one")));
        assert_eq!(event_frame(&put, true, true).as_ptr(), event_frame(&put, true, true).as_ptr());
    }

    #[test]
    fn a_gap_is_an_event_and_heartbeats_and_the_end_are_comments() {
        let gap = WatchNotification::Gap { reason: "slow".into(), cursor: "3".into() };
        assert_eq!(frame(&gap, false), "id: 3\nevent: gap\ndata: {\"reason\":\"slow\"}\n\n");
        assert_eq!(frame(&WatchNotification::Beat(Some("2".into())), false), ": beat\nid: 2\n\n");
        assert_eq!(frame(&WatchNotification::End("it\nstops".into()), false), ": it stops\n\n");
    }
}
