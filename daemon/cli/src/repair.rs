//! `isochrone repair`: makes a daemon compare its keys with every other replica (rule E6), and shows the progress.

use std::time::Duration;

use http::Method;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::args::{OutputFormat, RepairArgs};
use super::client::{ApiRequest, DaemonClient, RequestPayload};
use super::failure::{CommandFailure, ExitReason};
use super::output::show;
use super::units;

/// The size limit of a progress line, which lists every peer that could not be reached.
const LINE_BYTES_MAX: usize = 1 << 20;
/// The highest redraw rate of the progress bar.
const DRAWS_PER_SECOND: u8 = 10;

/// One line of the response. All figures are totals since the start of the repair. Missing fields get their defaults, because releases only
/// ever add fields.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct ProgressLine {
    slots_done: u64,
    slots: u64,
    keys_compared: u64,
    keys_differing: u64,
    keys_pulled: u64,
    keys_pushed: u64,
    bytes_received: u64,
    bytes_sent: u64,
    failures: Vec<UnreachedPeer>,
    done: bool,
}

/// A peer with which the comparison failed.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct UnreachedPeer {
    peer: String,
    region: String,
    slots: u64,
    reason: String,
}

/// `isochrone repair`.
///
/// # Errors
/// When the daemon is unreachable or rejects the request. Exit code 7 if the comparison with a peer failed, or the response ends before the
/// repair does.
pub(crate) async fn repair(args: &RepairArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let client = DaemonClient::streaming(&args.admin.admin_url, &args.admin.access)?;
    let (started, bar) = (Instant::now(), bar());
    let last = follow(&client, &repair_request(args)?, |progress| draw(&bar, progress)).await;
    bar.finish_and_clear();
    let (line, progress) = last?;
    let took = started.elapsed();
    show(format, &with_seconds(line, took), |_| summary(&progress, took))?;
    outcome(&progress)
}

fn repair_request(args: &RepairArgs) -> Result<ApiRequest, CommandFailure> {
    let body = args.namespace.as_ref().map_or_else(|| json!({}), |namespace| json!({"namespace": namespace}));
    let request = ApiRequest::new(Method::POST, "/v1/admin/repair").header("content-type", "application/json")?;
    Ok(request.payload(RequestPayload::Bytes(body.to_string().into())))
}

/// Reads the whole response, and calls `on_progress` for each line. Returns the last line, both as JSON and parsed.
async fn follow(
    client: &DaemonClient,
    request: &ApiRequest,
    mut on_progress: impl FnMut(&ProgressLine),
) -> Result<(Value, ProgressLine), CommandFailure> {
    let mut response = client.send(request).await?;
    let (mut lines, mut last) = (ProgressLines::default(), None);
    while let Some(chunk) = response.chunk().await.map_err(|error| client.broke_off(&error))? {
        for line in lines.take(&chunk)? {
            let (value, progress) = read(&line)?;
            on_progress(&progress);
            last = Some((value, progress));
        }
    }
    last.ok_or_else(|| CommandFailure::new(ExitReason::Partly, "the daemon did not report the repair's result", "the response is empty"))
}

fn read(line: &[u8]) -> Result<(Value, ProgressLine), CommandFailure> {
    let unreadable = |error: serde_json::Error| CommandFailure::failed("the daemon sent an invalid progress report", error.to_string());
    let value: Value = serde_json::from_slice(line).map_err(unreadable)?;
    let progress = ProgressLine::deserialize(&value).map_err(unreadable)?;
    Ok((value, progress))
}

/// Splits a byte stream into lines of at most [`LINE_BYTES_MAX`].
#[derive(Debug, Default)]
pub(super) struct ProgressLines {
    rest: Vec<u8>,
}

impl ProgressLines {
    /// Appends a chunk, and returns the non-empty lines that it completes.
    pub(super) fn take(&mut self, chunk: &[u8]) -> Result<Vec<Vec<u8>>, CommandFailure> {
        let mut whole = Vec::new();
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.rest.extend_from_slice(part);
            if self.rest.len() > LINE_BYTES_MAX {
                return Err(CommandFailure::failed("a line of the daemon's response is too long", "more than 1 MiB"));
            }
            if part.ends_with(b"\n") {
                whole.push(std::mem::take(&mut self.rest));
            }
        }
        whole.retain(|line| !line.trim_ascii().is_empty());
        Ok(whole)
    }
}

/// Creates the progress bar. It is hidden if stderr is not a terminal.
fn bar() -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(0), ProgressDrawTarget::stderr_with_hz(DRAWS_PER_SECOND));
    let style = ProgressStyle::with_template("comparing [{bar:32}] {pos}/{len} slots, {msg}");
    bar.set_style(style.map_or_else(|_| ProgressStyle::default_bar(), |style| style.progress_chars("=> ")));
    bar.enable_steady_tick(Duration::from_millis(250));
    bar
}

fn draw(bar: &ProgressBar, progress: &ProgressLine) {
    bar.set_length(progress.slots);
    bar.set_position(progress.slots_done);
    bar.set_message(format!("{} keys differ, {} received", progress.keys_differing, units::bytes(progress.bytes_received)));
}

fn with_seconds(mut line: Value, took: Duration) -> Value {
    line["seconds"] = json!((took.as_secs_f64() * 1000.0).round() / 1000.0);
    line
}

fn summary(progress: &ProgressLine, took: Duration) -> String {
    let mut text = format!(
        "compared {} of {} slots in {:.1} s: {} keys differed, {} pulled ({}), {} pushed ({})\n",
        progress.slots_done,
        progress.slots,
        took.as_secs_f64(),
        progress.keys_differing,
        progress.keys_pulled,
        units::bytes(progress.bytes_received),
        progress.keys_pushed,
        units::bytes(progress.bytes_sent),
    );
    for UnreachedPeer { peer, region, slots, reason } in &progress.failures {
        text.push_str(&format!("not compared with {peer} ({region}), {slots} slots: {reason}\n"));
    }
    text
}

fn outcome(progress: &ProgressLine) -> Result<(), CommandFailure> {
    let partly = |title: &str, detail: String| {
        let advice =
            "The repairs made so far are kept. Run it again once the peers are reachable, or wait for anti-entropy to finish the job.";
        Err(CommandFailure::new(ExitReason::Partly, title, detail).advise(advice))
    };
    if !progress.done {
        return partly("stopped before the end", format!("{} of {} slots were compared", progress.slots_done, progress.slots));
    }
    if !progress.failures.is_empty() {
        return partly("the repair is incomplete", format!("could not compare with {} peers", progress.failures.len()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::super::args::{CliCommand, CommandLine, DaemonAccess};
    use super::super::bearer::BearerSource;
    use super::*;

    const DONE: &str =
        r#"{"slots_done": 9, "slots": 9, "keys_differing": 3, "keys_pulled": 2, "keys_pushed": 1, "bytes_received": 2048, "done": true}"#;

    fn done() -> ProgressLine {
        read(DONE.as_bytes()).expect("read").1
    }

    /// Starts a fake daemon that responds to one request with these chunks, pausing before each.
    async fn daemon(pieces: &'static [&'static str], pause: Duration) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a client");
            let _ = stream.read(&mut [0; 4096]).await.expect("a request");
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-type: application/x-ndjson\r\nconnection: close\r\n\r\n").await.expect("written");
            for chunk in pieces {
                tokio::time::sleep(pause).await;
                stream.write_all(chunk.as_bytes()).await.expect("written");
            }
        });
        url
    }

    async fn followed(pieces: &'static [&'static str], pause_ms: u64, timeout_ms: u64) -> Result<(Vec<u64>, ProgressLine), CommandFailure> {
        isochrone_crypto::install_provider();
        let url = daemon(pieces, Duration::from_millis(pause_ms)).await;
        let access = DaemonAccess { bearer: BearerSource::Nobody, ca_file: None, timeout: Duration::from_millis(timeout_ms) };
        let client = DaemonClient::streaming(&url, &access).expect("a client");
        let mut reported = Vec::new();
        let (_, last) =
            follow(&client, &ApiRequest::new(Method::POST, "/v1/admin/repair"), |progress| reported.push(progress.slots_done)).await?;
        Ok((reported, last))
    }

    #[tokio::test]
    async fn progress_is_reported_per_line_regardless_of_chunking_and_total_time() {
        const PIECES: &[&str] =
            &["{\"slots_done\": 1, \"sl", "ots\": 9}\n\n{\"slots_done\": 5, \"slots\": 9}\n", "{\"slots_done\": 9, ", "\"done\": true}\n"];
        let (reported, last) = followed(PIECES, 300, 900).await.expect("followed past the timeout of one pause");
        assert_eq!((reported, last.done), (vec![1, 5, 9], true));
    }

    #[tokio::test]
    async fn a_timeout_and_an_empty_response_are_failures() {
        assert_eq!(followed(&["{\"slots_done\": 1}\n"], 2_000, 100).await.expect_err("too long").exit, ExitReason::Unreachable);
        assert_eq!(followed(&[], 0, 5_000).await.expect_err("nothing").exit, ExitReason::Partly);
        assert_eq!(followed(&["nonsense\n"], 0, 5_000).await.expect_err("no JSON").exit, ExitReason::Failed);
    }

    #[test]
    fn a_line_without_end_is_refused() {
        let mut lines = ProgressLines::default();
        assert!(lines.take(&vec![b'x'; LINE_BYTES_MAX]).expect("not yet too long").is_empty());
        assert!(lines.take(b"x").is_err());
    }

    #[test]
    fn a_repair_may_be_of_one_namespace() {
        let body = |line: &[&str]| {
            let CliCommand::Repair(args) = CommandLine::try_parse_from(line).expect("parses").command else { panic!("repair") };
            let RequestPayload::Bytes(body) = repair_request(&args).expect("a request").payload else { panic!("a body") };
            body
        };
        assert_eq!(body(&["isochrone", "repair"]), "{}");
        assert_eq!(body(&["isochrone", "repair", "data"]), r#"{"namespace":"data"}"#);
    }

    #[test]
    fn e6_the_summary_counts_what_differed_and_names_who_was_not_reached() {
        let mut progress = done();
        let text = summary(&progress, Duration::from_millis(1500));
        assert_eq!(text, "compared 9 of 9 slots in 1.5 s: 3 keys differed, 2 pulled (2.0 KiB), 1 pushed (0 B)\n");
        assert!(outcome(&progress).is_ok());
        progress.failures.push(UnreachedPeer { peer: "aa".into(), region: "eu-west".into(), slots: 4, reason: "it is away".into() });
        assert!(summary(&progress, Duration::ZERO).contains("not compared with aa (eu-west), 4 slots: it is away\n"));
        assert_eq!(outcome(&progress).expect_err("in part").exit, ExitReason::Partly);
        assert_eq!(outcome(&ProgressLine { done: false, ..done() }).expect_err("stopped").exit, ExitReason::Partly);
    }
}
