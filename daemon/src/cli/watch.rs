//! `watch`: prints what changes in a namespace, and goes on where it was when a connection or a daemon is lost.

use std::time::Duration;

use http::Method;
use isochrone_ident::Backoff;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Map, Value, json};

use super::args::{OutputFormat, WatchArgs};
use super::client::{ApiRequest, DaemonClient};
use super::failure::{CommandFailure, ExitReason};
use super::output::{cell, show_next, tell};

/// The longest line of an event: the largest value that a daemon can be set to take, in its longest form.
const LINE_BYTES_MAX: usize = 2 << 30;
/// Before daemons are asked again, once each of them was; doubled up to the longest.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// One server-sent event.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ServerEvent {
    pub(super) name: String,
    pub(super) data: String,
}

/// Makes events of what arrives (HTML Living Standard, section 9.2.6), as far as daemons use the format: lines end in a line feed.
#[derive(Debug, Default)]
pub(super) struct EventParser {
    rest: Vec<u8>,
    event: ServerEvent,
    /// The last `id`.
    id: Option<String>,
    /// The one behind the last whole event, which may have been one without data: where to go on from.
    pub(super) cursor: Option<String>,
}

impl EventParser {
    /// The events that are whole now, each with the cursor behind it.
    pub(super) fn take(&mut self, piece: &[u8]) -> Result<Vec<(ServerEvent, Option<String>)>, CommandFailure> {
        let mut whole = Vec::new();
        for part in piece.split_inclusive(|byte| *byte == b'\n') {
            self.rest.extend_from_slice(part);
            if self.rest.len() > LINE_BYTES_MAX {
                return Err(CommandFailure::failed("an event of the watch is too long", "more than 2 GiB"));
            }
            if part.ends_with(b"\n") {
                let line = std::mem::take(&mut self.rest);
                let line = String::from_utf8_lossy(&line);
                self.line(line.trim_end_matches(['\r', '\n']), &mut whole);
            }
        }
        Ok(whole)
    }

    fn line(&mut self, line: &str, whole: &mut Vec<(ServerEvent, Option<String>)>) {
        if line.is_empty() {
            let event = std::mem::take(&mut self.event);
            self.cursor.clone_from(&self.id);
            if !event.data.is_empty() {
                whole.push((event, self.id.clone()));
            }
            return;
        }
        let (name, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match name {
            "id" => self.id = Some(value.to_owned()),
            "event" => value.clone_into(&mut self.event.name),
            "data" => self.event.data.push_str(value),
            // Comments, and what later versions may add.
            _ => {}
        }
    }
}

/// How one connection ended.
enum WatchEnd {
    /// The daemon, or the way to it, was lost. Whether it had answered.
    Lost { was_open: bool, failure: CommandFailure },
    /// There is no use in asking again.
    Failed(CommandFailure),
}

/// `isochrone watch`.
///
/// # Errors
/// When no daemon answers at the start, or one refuses. Once it has begun it only ends when it is told to, or when nobody reads what it prints.
pub(crate) async fn watch(args: &WatchArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let clients = args.url.iter().map(|url| DaemonClient::following(url, &args.access)).collect::<Result<Vec<_>, _>>()?;
    let mut cursor = args.from.clone();
    let (mut has_begun, mut backoff, mut failed) = (false, Backoff::new(PAUSE_FIRST, PAUSE_MAX), 0);
    for n in (0..clients.len()).cycle() {
        match follow(&clients[n], args, format, &mut cursor).await {
            WatchEnd::Failed(failure) => return Err(failure),
            WatchEnd::Lost { was_open: true, .. } => {
                (has_begun, failed) = (true, 0);
                backoff.reset();
                tokio::time::sleep(PAUSE_FIRST).await;
            }
            WatchEnd::Lost { was_open: false, failure } => {
                failed += 1;
                if !has_begun && failed == clients.len() {
                    return Err(failure);
                }
                if failed == clients.len() {
                    tell(&format!("{failure}\nStill trying; the watch goes on where it was."));
                }
                if failed >= clients.len() {
                    tokio::time::sleep(backoff.next_pause()).await;
                }
            }
        }
    }
    Err(CommandFailure::new(ExitReason::Usage, "no daemon is named", "give one by --url"))
}

/// Prints what one daemon tells until that ends.
async fn follow(client: &DaemonClient, args: &WatchArgs, format: OutputFormat, cursor: &mut Option<String>) -> WatchEnd {
    let ask = match ask(args, cursor.as_deref()) {
        Ok(ask) => ask,
        Err(failure) => return WatchEnd::Failed(failure),
    };
    let mut answer = match client.send(&ask).await {
        Ok(answer) => answer,
        Err(failure) if is_passing(&failure) => return WatchEnd::Lost { was_open: false, failure },
        Err(failure) => return WatchEnd::Failed(failure),
    };
    let mut events = EventParser { id: cursor.clone(), cursor: cursor.clone(), ..EventParser::default() };
    loop {
        let piece = match answer.chunk().await {
            Ok(Some(piece)) => piece,
            Ok(None) => return WatchEnd::Lost { was_open: true, failure: CommandFailure::failed("the daemon ended the watch", "") },
            Err(error) => return WatchEnd::Lost { was_open: true, failure: client.broke_off(&error) },
        };
        let printed =
            events.take(&piece).and_then(|whole| whole.into_iter().try_for_each(|(event, id)| print(format, &event, id.as_deref())));
        if let Err(failure) = printed {
            return WatchEnd::Failed(failure);
        }
        // Only once they are printed.
        cursor.clone_from(&events.cursor);
    }
}

/// Another daemon may do, or this one later.
pub(super) fn is_passing(failure: &CommandFailure) -> bool {
    let says_so = failure.problem.as_ref().and_then(|problem| problem["retryable"].as_bool());
    says_so.unwrap_or(matches!(failure.exit, ExitReason::Unreachable | ExitReason::NothingApplied | ExitReason::OutcomeUnknown))
}

fn ask(args: &WatchArgs, cursor: Option<&str>) -> Result<ApiRequest, CommandFailure> {
    let prefix = percent_encode(args.prefix.as_bytes(), NON_ALPHANUMERIC);
    let ask = ApiRequest::new(Method::GET, format!("/v1/watch/{}?prefix={prefix}&values={}", args.namespace, !args.no_values));
    cursor.map_or(Ok(ask.clone()), |cursor| ask.header("last-event-id", cursor))
}

/// One line an event: with `-o json` its data with `event` and `id` beside it.
fn print(format: OutputFormat, event: &ServerEvent, id: Option<&str>) -> Result<(), CommandFailure> {
    let data: Map<String, Value> = serde_json::from_str(&event.data)
        .map_err(|error| CommandFailure::failed("the daemon told of a change in another way", error.to_string()))?;
    let mut line = Map::from_iter([("event".to_owned(), json!(event.name)), ("id".to_owned(), json!(id))]);
    line.extend(data);
    show_next(format, &Value::Object(line), text)?;
    Ok(())
}

/// What happened, the key, and the value, with what would break the line escaped.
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
    fn events_are_the_same_however_the_stream_is_cut() {
        for size in 1..STREAM.len() {
            let mut events = EventParser::default();
            let mut whole = Vec::new();
            for piece in STREAM.as_bytes().chunks(size) {
                whole.extend(events.take(piece).expect("events"));
            }
            let seen: Vec<(&str, Option<&str>)> = whole.iter().map(|(event, id)| (event.name.as_str(), id.as_deref())).collect();
            assert_eq!(seen, [("put", Some("2")), ("delete", Some("2"))]);
            assert_eq!(events.cursor.as_deref(), Some("3"), "an id without data counts");
        }
    }

    #[test]
    fn an_event_that_breaks_off_is_asked_for_again() {
        let mut events = EventParser::default();
        events.take(b"id: 1\nevent: put\ndata: {}\n\nid: 2\nevent: put\ndata: {\"key\"").expect("events");
        assert_eq!(events.cursor.as_deref(), Some("1"));
        events.take(b": 1}\n").expect("events");
        assert_eq!(events.cursor.as_deref(), Some("1"), "the empty line is missing");
    }

    #[test]
    fn a_line_tells_what_happened_and_holds_whatever_the_value_does() {
        assert_eq!(text(&json!({"event": "put", "id": "c", "key": "a b", "text": "x\ny"})), "put     a b  x\\ny");
        assert_eq!(text(&json!({"event": "expire", "key_base64": "/w=="})), "expire  /w==");
        assert_eq!(text(&json!({"event": "gap", "reason": "too old"})), "gap     too old");
    }
}
