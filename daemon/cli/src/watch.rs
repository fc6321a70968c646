//! `isochrone watch`: prints the changes in a namespace, and resumes from its cursor when a connection or a daemon is lost.

use std::time::Duration;

use http::Method;
use isochrone_ident::Backoff;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Map, Value, json};

use super::args::{OutputFormat, WatchArgs};
use super::client::{ApiRequest, DaemonClient};
use super::failure::{CommandFailure, ExitReason};
use super::output::{cell, print_notice, show_streamed};

/// The line length limit of an event. It fits the largest value that a daemon can accept, in its longest encoding.
const LINE_BYTES_MAX: usize = 2 << 30;
/// The backoff after every daemon has been tried. It doubles up to `PAUSE_MAX`.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// One server-sent event.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ServerEvent {
    pub(super) name: String,
    pub(super) data: String,
}

/// Parses server-sent events (HTML Living Standard, section 9.2.6). Supports only the subset that daemons send: lines end in a line feed.
#[derive(Debug, Default)]
pub(super) struct EventParser {
    rest: Vec<u8>,
    event: ServerEvent,
    /// The last `id`.
    id: Option<String>,
    /// The resume position: the `id` as of the last complete event, even one without data.
    pub(super) cursor: Option<String>,
}

impl EventParser {
    /// Feeds a chunk, and returns the events that it completes, each with the cursor after it.
    pub(super) fn take(&mut self, chunk: &[u8]) -> Result<Vec<(ServerEvent, Option<String>)>, CommandFailure> {
        let mut complete = Vec::new();
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.rest.extend_from_slice(part);
            if self.rest.len() > LINE_BYTES_MAX {
                return Err(CommandFailure::failed("an event of the watch is too long", "more than 2 GiB"));
            }
            if part.ends_with(b"\n") {
                let line = std::mem::take(&mut self.rest);
                let line = String::from_utf8_lossy(&line);
                self.line(line.trim_end_matches(['\r', '\n']), &mut complete);
            }
        }
        Ok(complete)
    }

    fn line(&mut self, line: &str, complete: &mut Vec<(ServerEvent, Option<String>)>) {
        if line.is_empty() {
            let event = std::mem::take(&mut self.event);
            self.cursor.clone_from(&self.id);
            if !event.data.is_empty() {
                complete.push((event, self.id.clone()));
            }
            return;
        }
        let (name, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match name {
            "id" => self.id = Some(value.to_owned()),
            "event" => value.clone_into(&mut self.event.name),
            "data" => self.event.data.push_str(value),
            // Comments, and fields that later releases may add.
            _ => {}
        }
    }
}

/// How one connection ended.
enum DisconnectReason {
    /// The connection failed or was lost. `was_open` is true if the daemon had accepted the watch.
    Lost { was_open: bool, failure: CommandFailure },
    /// A permanent error.
    Failed(CommandFailure),
}

/// `isochrone watch`.
///
/// # Errors
/// If no daemon responds at the start, or one rejects the watch. Once started, it runs until it is interrupted or stdout is closed.
pub(crate) async fn watch(args: &WatchArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let clients = args.url.iter().map(|url| DaemonClient::streaming(url, &args.access)).collect::<Result<Vec<_>, _>>()?;
    let mut cursor = args.from.clone();
    let (mut has_begun, mut backoff, mut failed) = (false, Backoff::new(PAUSE_FIRST, PAUSE_MAX), 0);
    for n in (0..clients.len()).cycle() {
        match follow(&clients[n], args, format, &mut cursor).await {
            DisconnectReason::Failed(failure) => return Err(failure),
            DisconnectReason::Lost { was_open: true, .. } => {
                (has_begun, failed) = (true, 0);
                backoff.reset();
                tokio::time::sleep(PAUSE_FIRST).await;
            }
            DisconnectReason::Lost { was_open: false, failure } => {
                failed += 1;
                if !has_begun && failed == clients.len() {
                    return Err(failure);
                }
                if failed == clients.len() {
                    print_notice(&format!("{failure}\nRetrying; the watch will resume where it stopped."));
                }
                if failed >= clients.len() {
                    tokio::time::sleep(backoff.next_pause()).await;
                }
            }
        }
    }
    Err(CommandFailure::new(ExitReason::Usage, "no daemon URL", "pass one with --url"))
}

/// Prints one daemon's events until the connection ends.
async fn follow(client: &DaemonClient, args: &WatchArgs, format: OutputFormat, cursor: &mut Option<String>) -> DisconnectReason {
    let request = match watch_request(args, cursor.as_deref()) {
        Ok(request) => request,
        Err(failure) => return DisconnectReason::Failed(failure),
    };
    let mut response = match client.send(&request).await {
        Ok(response) => response,
        Err(failure) if is_retryable_watch_failure(&failure) => return DisconnectReason::Lost { was_open: false, failure },
        Err(failure) => return DisconnectReason::Failed(failure),
    };
    let mut events = EventParser { id: cursor.clone(), cursor: cursor.clone(), ..EventParser::default() };
    loop {
        let chunk = match response.chunk().await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => {
                return DisconnectReason::Lost { was_open: true, failure: CommandFailure::failed("the daemon ended the watch", "") };
            }
            Err(error) => return DisconnectReason::Lost { was_open: true, failure: client.broke_off(&error) },
        };
        let printed =
            events.take(&chunk).and_then(|complete| complete.into_iter().try_for_each(|(event, id)| print(format, &event, id.as_deref())));
        if let Err(failure) = printed {
            return DisconnectReason::Failed(failure);
        }
        // Advance the cursor only after the events are printed.
        cursor.clone_from(&events.cursor);
    }
}

/// Whether a retry, on this daemon or another, may succeed.
pub(super) fn is_retryable_watch_failure(failure: &CommandFailure) -> bool {
    let declared = failure.problem.as_ref().and_then(|problem| problem["retryable"].as_bool());
    declared.unwrap_or(matches!(failure.exit, ExitReason::Unreachable | ExitReason::NothingApplied | ExitReason::OutcomeUnknown))
}

fn watch_request(args: &WatchArgs, cursor: Option<&str>) -> Result<ApiRequest, CommandFailure> {
    let prefix = percent_encode(args.prefix.as_bytes(), NON_ALPHANUMERIC);
    let request = ApiRequest::new(Method::GET, format!("/v1/watch/{}?prefix={prefix}&values={}", args.namespace, !args.no_values));
    cursor.map_or(Ok(request.clone()), |cursor| request.header("last-event-id", cursor))
}

/// Prints one line per event. With `-o json`, that is its data plus `event` and `id`.
fn print(format: OutputFormat, event: &ServerEvent, id: Option<&str>) -> Result<(), CommandFailure> {
    let data: Map<String, Value> = serde_json::from_str(&event.data)
        .map_err(|error| CommandFailure::failed("invalid watch event from the daemon", error.to_string()))?;
    let mut line = Map::from_iter([("event".to_owned(), json!(event.name)), ("id".to_owned(), json!(id))]);
    line.extend(data);
    show_streamed(format, &Value::Object(line), text)?;
    Ok(())
}

/// Formats the event type, key and value, with control characters escaped.
fn text(line: &Value) -> String {
    let member = |names: [&str; 2]| names.iter().find_map(|name| line.get(*name)).map_or_else(String::new, cell);
    let visible =
        |text: String| text.chars().flat_map(|c| if c.is_control() { c.escape_default().collect() } else { vec![c] }).collect::<String>();
    let (key, value) = (visible(member(["key", "key_base64"])), visible(member(["text", "base64"])));
    let rest = if key.is_empty() { member(["reason", "reason"]) } else { format!("{key}  {value}") };
    format!("{:<6}  {rest}", member(["event", "event"])).trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: &str = ": beat\nid: 1\n\nid: 2\nevent: put\ndata: {\"key\":\"a\",\"text\":\"x\\ny\"}\n\nevent: delete\ndata: {\"key\":\"b\"}\n\n: beat\nid: 3\n\n";

    #[test]
    fn events_are_the_same_however_the_stream_is_split() {
        for size in 1..STREAM.len() {
            let mut events = EventParser::default();
            let mut complete = Vec::new();
            for chunk in STREAM.as_bytes().chunks(size) {
                complete.extend(events.take(chunk).expect("events"));
            }
            let seen: Vec<(&str, Option<&str>)> = complete.iter().map(|(event, id)| (event.name.as_str(), id.as_deref())).collect();
            assert_eq!(seen, [("put", Some("2")), ("delete", Some("2"))]);
            assert_eq!(events.cursor.as_deref(), Some("3"), "an id without data counts");
        }
    }

    #[test]
    fn a_truncated_event_does_not_advance_the_cursor() {
        let mut events = EventParser::default();
        events.take(b"id: 1\nevent: put\ndata: {}\n\nid: 2\nevent: put\ndata: {\"key\"").expect("events");
        assert_eq!(events.cursor.as_deref(), Some("1"));
        events.take(b": 1}\n").expect("events");
        assert_eq!(events.cursor.as_deref(), Some("1"), "the empty line is missing");
    }

    #[test]
    fn an_event_is_printed_on_one_line_whatever_its_value() {
        assert_eq!(text(&json!({"event": "put", "id": "c", "key": "a b", "text": "x\ny"})), "put     a b  x\\ny");
        assert_eq!(text(&json!({"event": "expire", "key_base64": "/w=="})), "expire  /w==");
        assert_eq!(text(&json!({"event": "gap", "reason": "too old"})), "gap     too old");
    }
}
