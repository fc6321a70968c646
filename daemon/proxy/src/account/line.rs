//! One request as a line of the access log.

use std::fmt::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use http::Version;
use serde::Serialize;

use super::escape::{escape_json, escape_text};
use crate::pipeline::Outcome;
use crate::route::RequestId;

/// The format of the access log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// One JSON object per line.
    #[default]
    Json,
    /// The combined format of Apache httpd and nginx, followed by the cache result.
    Combined,
}

/// Formats a line, including its line feed. The query is omitted, because queries carry tokens and personal data.
#[must_use]
pub fn line(outcome: &Outcome, region: &str, format: LogFormat) -> String {
    line_with_id(outcome, None, region, format)
}

pub(super) fn line_with_id(outcome: &Outcome, id: Option<RequestId>, region: &str, format: LogFormat) -> String {
    match format {
        LogFormat::Json => json(outcome, id, region),
        LogFormat::Combined => combined(outcome),
    }
}

#[derive(Serialize)]
struct JsonLine<'a> {
    time: String,
    client: String,
    method: &'a str,
    scheme: &'a str,
    host: &'a str,
    path: &'a str,
    status: u16,
    bytes: u64,
    duration_ms: f64,
    ttfb_ms: f64,
    cache: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    not_stored: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    trace_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    request_id: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    collapsed: bool,
    end: &'static str,
    region: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    origin: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rule: Option<usize>,
    protocol: &'static str,
    tls: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tries: Vec<JsonTry<'a>>,
}

#[derive(Serialize)]
struct JsonTry<'a> {
    upstream: &'a str,
    connect_ms: f64,
    took_ms: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<&'a str>,
}

fn json(outcome: &Outcome, id: Option<RequestId>, region: &str) -> String {
    use crate::pipeline::BodyEnd;
    let tries = outcome.tries.iter().map(|one| JsonTry {
        upstream: &one.upstream,
        connect_ms: millis(one.connected),
        took_ms: millis(one.took),
        failure: one.failure.as_deref(),
    });
    let line = JsonLine {
        time: rfc3339(outcome.began.0),
        client: outcome.client.to_string(),
        method: outcome.method.as_str(),
        scheme: outcome.target.scheme_str().unwrap_or(""),
        host: outcome.target.host().unwrap_or(""),
        path: outcome.target.path(),
        status: outcome.status.as_u16(),
        bytes: outcome.bytes,
        duration_ms: millis(outcome.took),
        ttfb_ms: millis(outcome.head_took),
        cache: outcome.answered_by.as_str(),
        reason: outcome.forwarded.map(|reason| reason.detail().unwrap_or(reason.fwd())),
        not_stored: outcome.not_stored.map(|reason| reason.as_str()),
        detail: outcome.detail,
        trace_id: outcome.trace_id.map(|id| format!("{id:032x}")),
        request_id: id.as_ref().map(RequestId::to_string),
        collapsed: outcome.is_collapsed,
        end: match outcome.end {
            BodyEnd::Whole => "whole",
            BodyEnd::Left => "left",
            BodyEnd::Broken => "broken",
        },
        region,
        origin: outcome.origin.as_ref().map(|origin| &*origin.name),
        rule: outcome.rule,
        protocol: protocol(outcome.version),
        tls: outcome.is_tls,
        tries: tries.collect(),
    };
    let mut text = escape_json(serde_json::to_string(&line).unwrap_or_default());
    text.push('\n');
    text
}

/// `client - - [time] "request" status bytes "-" "-" cache`. The referrer and the user agent are not logged.
fn combined(outcome: &Outcome) -> String {
    let mut text = String::with_capacity(160);
    let _ = writeln!(
        text,
        "{} - - [{}] \"{} {} {}\" {} {} \"-\" \"-\" {}",
        outcome.client,
        common_time(outcome.began.0),
        outcome.method,
        escape_text(outcome.target.path()),
        protocol(outcome.version),
        outcome.status.as_u16(),
        outcome.bytes,
        outcome.answered_by.as_str()
    );
    text
}

fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

const fn protocol(version: Version) -> &'static str {
    match version {
        Version::HTTP_09 => "HTTP/0.9",
        Version::HTTP_10 => "HTTP/1.0",
        Version::HTTP_2 => "HTTP/2.0",
        Version::HTTP_3 => "HTTP/3.0",
        _ => "HTTP/1.1",
    }
}

/// `2026-12-23T15:04:05.678Z`, from microseconds since the Unix epoch.
fn rfc3339(micros: u64) -> String {
    let LogDate { year, month, day, hour, minute, second, .. } = LogDate::of(micros);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{:03}Z", micros / 1000 % 1000)
}

/// `23/Dec/2026:15:04:05 +0000`.
fn common_time(micros: u64) -> String {
    let LogDate { year, month_name, day, hour, minute, second, .. } = LogDate::of(micros);
    format!("{day:02}/{month_name}/{year:04}:{hour:02}:{minute:02}:{second:02} +0000")
}

/// A calendar date and time in UTC.
struct LogDate {
    year: u16,
    month: usize,
    month_name: String,
    day: u8,
    hour: u8,
    minute: u8,
    second: u8,
}

impl LogDate {
    /// Takes the parts from an HTTP date, whose columns are fixed: `Sun, 06 Nov 1994 08:49:37 GMT`.
    fn of(micros: u64) -> Self {
        const MONTHS: [&str; 12] = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
        let moment = UNIX_EPOCH + Duration::from_micros(micros.min(253_402_300_799_000_000));
        let text = httpdate::fmt_http_date(moment);
        let number = |places: std::ops::Range<usize>| text.get(places).and_then(|digits| digits.parse().ok()).unwrap_or(0);
        let month_name = text.get(8..11).unwrap_or("Jan").to_owned();
        Self {
            year: text.get(12..16).and_then(|digits| digits.parse().ok()).unwrap_or(1970),
            month: MONTHS.iter().position(|name| *name == month_name).map_or(1, |at| at + 1),
            month_name,
            day: number(5..7),
            hour: number(17..19),
            minute: number(20..22),
            second: number(23..25),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::net::{IpAddr, Ipv4Addr};
    use std::sync::Arc;

    use http::{Method, StatusCode, Uri};
    use isochrone_config::{OriginSpec, UpstreamSpec};
    use isochrone_freshness::{ForwardReason, NotStored};
    use isochrone_ident::WallMicros;

    use super::*;
    use crate::pipeline::{BodyEnd, CacheResult};
    use crate::route::{Origin, Table, TableSettings};
    use crate::upstream::Try;

    /// An origin of that name.
    pub(in crate::account) fn origin(name: &str) -> Arc<Origin> {
        let upstreams = vec![UpstreamSpec { url: "http://10.0.0.1".to_owned(), weight: 1, backup: false }];
        let spec = OriginSpec { name: name.to_owned(), hosts: vec![format!("{name}.example")], upstreams, ..OriginSpec::default() };
        let table = Table::new(&[spec].iter().collect(), TableSettings::default()).expect("an origin");
        Arc::clone(&table.origins()[0])
    }

    /// A cache miss.
    pub(in crate::account) fn outcome() -> Outcome {
        Outcome {
            began: WallMicros(784_111_777_123_456),
            client: IpAddr::V4(Ipv4Addr::LOCALHOST),
            version: Version::HTTP_11,
            is_tls: false,
            method: Method::GET,
            target: Uri::from_static("http://shop.example/a%22b?token=secret"),
            origin: Some(origin("shop")),
            rule: Some(1),
            status: StatusCode::OK,
            bytes: 512,
            end: BodyEnd::Whole,
            answered_by: CacheResult::Miss,
            forwarded: Some(ForwardReason::UriMiss),
            not_stored: Some(NotStored::SetCookie),
            detail: None,
            trace_id: None,
            is_collapsed: false,
            tries: vec![Try {
                upstream: Arc::from("http://10.0.0.1"),
                connected: Duration::ZERO,
                took: Duration::from_micros(1500),
                failure: None,
            }],
            head_took: Duration::from_micros(1600),
            took: Duration::from_millis(2),
        }
    }

    #[test]
    fn a_json_line_has_the_cache_result_and_no_query() {
        let text = line(&outcome(), "us-east", LogFormat::Json);
        assert!(text.ends_with("}\n") && !text.contains("secret"), "{text}");
        let value: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(value["time"], "1994-11-06T08:49:37.123Z");
        assert_eq!((value["cache"].as_str(), value["reason"].as_str()), (Some("miss"), Some("uri-miss")));
        assert_eq!((value["not_stored"].as_str(), value["rule"].as_u64()), (Some("set-cookie"), Some(1)));
        assert_eq!((value["ttfb_ms"].as_f64(), value["tries"][0]["took_ms"].as_f64()), (Some(1.6), Some(1.5)));
    }

    #[test]
    fn a_clients_path_is_escaped_in_both_formats() {
        let path = "/a\"b\\\u{9b}31m\u{2028}\u{1f600}";
        let outcome = Outcome { target: path.parse().expect("a target"), ..outcome() };
        let combined = line(&outcome, "us-east", LogFormat::Combined);
        assert!(combined.contains(r#""GET /a\x22b\x5C\xC2\x9B31m\xE2\x80\xA8\xF0\x9F\x98\x80 HTTP/1.1""#), "{combined}");
        let json = line(&outcome, "us-east", LogFormat::Json);
        assert!(json.is_ascii(), "{json}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&json).expect("JSON")["path"], path);
    }

    #[test]
    fn a_combined_line_has_the_standard_format() {
        let text = line(&outcome(), "us-east", LogFormat::Combined);
        assert_eq!(text, "127.0.0.1 - - [06/Nov/1994:08:49:37 +0000] \"GET /a%22b HTTP/1.1\" 200 512 \"-\" \"-\" miss\n");
    }
}
