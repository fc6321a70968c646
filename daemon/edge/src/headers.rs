//! Parses request headers and writes response headers.
//!
//! Header values are sliced from a per-thread buffer, so that they need no allocation of their own.

use std::cell::RefCell;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use http::header::{CACHE_CONTROL, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderMap, HeaderName, HeaderValue};
use isochrone_command::{Fence, IdempotencyKey, Level, Matcher, NamespaceView, Preconditions, Receipt, Refusal, SessionToken};
use isochrone_http::http1::put_decimal;
use isochrone_ident::{Key, Version};

use crate::path::{decode, encode};
use crate::problem::ApiProblem;

pub(crate) const ISOCHRONE_CONSISTENCY: HeaderName = HeaderName::from_static("isochrone-consistency");
pub(crate) const ISOCHRONE_REGION: HeaderName = HeaderName::from_static("isochrone-region");
pub(crate) const ISOCHRONE_AGE_MS: HeaderName = HeaderName::from_static("isochrone-age-ms");
pub(crate) const ISOCHRONE_SESSION: HeaderName = HeaderName::from_static("isochrone-session");
pub(crate) const ISOCHRONE_PATH: HeaderName = HeaderName::from_static("isochrone-path");
pub(crate) const ISOCHRONE_FENCE: HeaderName = HeaderName::from_static("isochrone-fence");
pub(crate) const ISOCHRONE_FILL: HeaderName = HeaderName::from_static("isochrone-fill");
pub(crate) const ISOCHRONE_STALE: HeaderName = HeaderName::from_static("isochrone-stale");
pub(crate) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// Marks a response as the replay of the response to an earlier request, as in Stripe's API.
pub(crate) const IDEMPOTENT_REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");
pub(crate) const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");

/// The longest TTL, a hundred years, which keeps time arithmetic far from overflow.
pub(crate) const TTL_MAX: Duration = Duration::from_secs(100 * 366 * 24 * 3600);

thread_local! {
    static SCRATCH: RefCell<(Vec<u8>, BytesMut)> = RefCell::new((Vec::new(), BytesMut::with_capacity(SCRATCH_BYTES)));
}

const SCRATCH_BYTES: usize = 16 << 10;

/// Builds a header value from the output of `write`, which must be visible ASCII.
pub(crate) fn value(write: impl FnOnce(&mut Vec<u8>)) -> HeaderValue {
    SCRATCH.with_borrow_mut(|(text, scratch)| {
        text.clear();
        write(text);
        if scratch.capacity() < text.len() {
            *scratch = BytesMut::with_capacity(SCRATCH_BYTES.max(text.len()));
        }
        scratch.put_slice(text);
        HeaderValue::from_maybe_shared(scratch.split().freeze()).unwrap_or(HeaderValue::from_static(""))
    })
}

/// The hexadecimal digits of two numbers, with leading zeros.
// The compiler vectorises this loop, but not a shorter or an inlined one.
#[inline(never)]
fn hex_digits(numbers: &[[u8; 16]; 2]) -> [[u8; 2]; 32] {
    let digit = |nibble: u8| nibble + if nibble < 10 { b'0' } else { b'a' - 10 };
    let mut pairs = [[0; 2]; 32];
    for (pair, byte) in pairs.iter_mut().zip(numbers.as_flattened()) {
        *pair = [digit(byte >> 4), digit(byte & 15)];
    }
    pairs
}

/// Writes the digits of `number`, which are the last of `digits`, without leading zeros.
fn put_significant(out: &mut Vec<u8>, digits: &[[u8; 2]], number: u128) {
    let digits = digits.as_flattened();
    let count = (number | 1).ilog2() as usize / 4 + 1;
    out.extend_from_slice(&digits[digits.len() - count..]);
}

/// Writes a version as a strong validator: its `Display` text in quotes.
pub(crate) fn put_etag(out: &mut Vec<u8>, version: &Version) {
    let hlc = u128::from(version.hlc.0);
    let incarnation = u128::from(version.incarnation.0);
    let digits = hex_digits(&[(hlc << 64 | incarnation).to_be_bytes(), version.node.0.to_be_bytes()]);
    out.push(b'"');
    put_significant(out, &digits[..8], hlc);
    out.push(b'-');
    put_significant(out, &digits[16..], version.node.0);
    out.push(b'-');
    put_significant(out, &digits[8..16], incarnation);
    out.push(b'"');
}

/// Writes the strong validator of a counter, set, map or register. It consists of hexadecimal digits.
pub(crate) fn put_state_etag(out: &mut Vec<u8>, etag: u128) {
    out.push(b'"');
    put_significant(out, &hex_digits(&[[0; 16], etag.to_be_bytes()]), etag);
    out.push(b'"');
}

/// A destination for response headers: a header map, or a buffer of HTTP/1.1 bytes.
pub(crate) trait HeaderSink {
    /// Adds a header whose value is the output of `write`, which must be visible ASCII.
    fn add(&mut self, name: HeaderName, write: impl FnOnce(&mut Vec<u8>));

    /// Adds a header with a constant value.
    fn add_fixed(&mut self, name: HeaderName, value: &'static str);
}

impl HeaderSink for HeaderMap {
    fn add(&mut self, name: HeaderName, write: impl FnOnce(&mut Vec<u8>)) {
        self.insert(name, value(write));
    }

    fn add_fixed(&mut self, name: HeaderName, value: &'static str) {
        self.insert(name, HeaderValue::from_static(value));
    }
}

// Inlined, so that constant names and values are copied without a call.
impl HeaderSink for Vec<u8> {
    #[inline(always)]
    fn add(&mut self, name: HeaderName, write: impl FnOnce(&mut Vec<u8>)) {
        self.put_slice(name.as_str().as_bytes());
        self.put_slice(b": ");
        write(self);
        self.put_slice(b"\r\n");
    }

    #[inline(always)]
    fn add_fixed(&mut self, name: HeaderName, value: &'static str) {
        self.add(name, |out| out.put_slice(value.as_bytes()));
    }
}

/// Writes the receipt headers, which every response to a read or write has.
pub(crate) fn put_receipt(sink: &mut impl HeaderSink, receipt: &Receipt) {
    sink.add_fixed(ISOCHRONE_CONSISTENCY, receipt.consistency.as_str());
    sink.add(ISOCHRONE_REGION, |out| out.put_slice(receipt.region.as_str().as_bytes()));
    if let Some(age_ms) = receipt.age_ms {
        sink.add(ISOCHRONE_AGE_MS, |out| put_decimal(out, age_ms));
    }
    if let Some(session) = &receipt.session {
        sink.add(ISOCHRONE_SESSION, |out| out.put_slice(session.as_bytes()));
    }
    if let Some(path) = &receipt.path {
        sink.add(ISOCHRONE_PATH, |out| out.put_slice(path.as_bytes()));
    }
}

/// A header's text. It is an error if the header is repeated or is not visible ASCII.
pub(crate) fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a str>, ApiProblem> {
    let mut fields = headers.get_all(name).iter();
    let Some(field) = fields.next() else { return Ok(None) };
    if fields.next().is_some() {
        return Err(ApiProblem::malformed(format!("the header `{name}` is given twice")));
    }
    field.to_str().map(Some).map_err(|_| ApiProblem::malformed(format!("the header `{name}` must be visible ASCII")))
}

/// The client's session token.
pub(crate) fn session(headers: &HeaderMap) -> Result<Option<SessionToken>, ApiProblem> {
    let Some(text) = text(headers, &ISOCHRONE_SESSION)? else { return Ok(None) };
    let token = SessionToken::new(text.trim());
    token.map(Some).map_err(|e| Refusal::SessionTokenInvalid { detail: e.to_string().into() }.into())
}

/// The requested consistency level. The query parameter takes precedence over the header.
pub(crate) fn level(headers: &HeaderMap, query: Option<&str>) -> Result<Option<Level>, ApiProblem> {
    let Some(text) = query.map_or_else(|| text(headers, &ISOCHRONE_CONSISTENCY), |text| Ok(Some(text)))? else { return Ok(None) };
    text.trim().parse().map(Some).map_err(|e: isochrone_command::InvalidLevel| ApiProblem::malformed(e.to_string()))
}

/// Parses `If-Match` or `If-None-Match`, or returns `None` if the header is absent. Tags that this API did not issue match nothing. Its
/// tags are all strong, so a weak one matches only in `If-None-Match`.
pub(crate) fn matcher(headers: &HeaderMap, name: &HeaderName) -> Option<Matcher> {
    tags(headers, name, version)
}

/// Like [`matcher`], for a counter, set, map or register.
pub(crate) fn state_matcher(headers: &HeaderMap, name: &HeaderName) -> Option<Matcher<u128>> {
    tags(headers, name, state)
}

fn tags<T>(headers: &HeaderMap, name: &HeaderName, read: fn(&[u8], bool) -> Option<T>) -> Option<Matcher<T>> {
    let mut fields = headers.get_all(name).iter().map(HeaderValue::as_bytes).peekable();
    fields.peek()?;
    Some(listed(fields, *name == IF_NONE_MATCH, read))
}

/// Parses a list of entity tags. `weak` selects the weak comparison of `If-None-Match`.
///
/// A `*` among other tags is invalid (RFC 9110 section 13.1.1). It is interpreted so that a write fails: it matches everything in
/// `If-None-Match`, and nothing in `If-Match`.
pub(crate) fn listed<'a, T>(lines: impl Iterator<Item = &'a [u8]>, weak: bool, read: fn(&[u8], bool) -> Option<T>) -> Matcher<T> {
    let (mut versions, mut count, mut is_any) = (Vec::new(), 0, false);
    for tag in lines.flat_map(members) {
        count += 1;
        is_any |= tag == b"*";
        versions.extend(read(tag, weak));
    }
    if is_any && (weak || count == 1) { Matcher::Any } else { Matcher::Versions(versions) }
}

/// Splits a list into trimmed members. A comma inside quotes is not a separator.
fn members(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut is_quoted = false;
    let parts = line.split(move |&b| {
        is_quoted ^= b == b'"';
        b == b',' && !is_quoted
    });
    parts.map(<[u8]>::trim_ascii).filter(|tag| !tag.is_empty())
}

/// Parses an entity tag into a version. `weak` selects weak comparison (RFC 9110 section 8.8.3.2), which ignores `W/`. Tags are compared
/// byte for byte, so another spelling of the same numbers matches nothing.
pub(crate) fn version(tag: &[u8], weak: bool) -> Option<Version> {
    let text = opaque(tag, weak)?;
    text.parse().ok().filter(|version: &Version| version.to_string() == text)
}

/// Parses an entity tag that [`put_state_etag`] wrote.
pub(crate) fn state(tag: &[u8], weak: bool) -> Option<u128> {
    let digits = opaque(tag, weak)?;
    let is_ours = digits.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')) && (digits == "0" || !digits.starts_with('0'));
    if is_ours { u128::from_str_radix(digits, 16).ok() } else { None }
}

fn opaque(tag: &[u8], weak: bool) -> Option<&str> {
    let quoted = if weak { tag.strip_prefix(b"W/").unwrap_or(tag) } else { tag };
    std::str::from_utf8(quoted.strip_prefix(b"\"")?.strip_suffix(b"\"")?).ok()
}

/// Rejects a malformed entity tag (RFC 9110 section 8.8.3) in a write's precondition. A tag without its quotes would match nothing, so
/// `If-None-Match` would pass for the very version that it names.
pub(crate) fn check_tags<'a>(name: &str, lines: impl Iterator<Item = &'a [u8]>) -> Result<(), ApiProblem> {
    let wrong = lines.flat_map(members).find(|tag| *tag != b"*" && opaque(tag, true).is_none());
    wrong.map_or(Ok(()), |tag| {
        let tag = tag.escape_ascii();
        Err(ApiProblem::malformed(format!("`{name}` must be `*` or entity tags as returned in `ETag`, quotes included, not `{tag}`")))
    })
}

/// All preconditions of a write.
pub(crate) fn preconditions(headers: &HeaderMap) -> Result<Preconditions, ApiProblem> {
    for name in [IF_MATCH, IF_NONE_MATCH] {
        check_tags(name.as_str(), headers.get_all(&name).iter().map(HeaderValue::as_bytes))?;
    }
    Ok(Preconditions { if_match: matcher(headers, &IF_MATCH), if_none_match: matcher(headers, &IF_NONE_MATCH), fence: fence(headers)? })
}

/// Parses `Isochrone-Fence`: the lock and token that a write requires.
pub(crate) fn fence(headers: &HeaderMap) -> Result<Option<Fence>, ApiProblem> {
    let Some(field) = text(headers, &ISOCHRONE_FENCE)? else { return Ok(None) };
    let wrong = || {
        let form = "`Isochrone-Fence` must be `{lock}={token}`, where the lock's name is percent-encoded UTF-8 of 1 to";
        ApiProblem::malformed(format!("{form} {} bytes and the token is a number", Key::BYTES_MAX))
    };
    field.rsplit_once('=').and_then(|(lock, token)| fence_of(lock.trim(), token.trim())).map(Some).ok_or_else(wrong)
}

fn fence_of(lock: &str, token: &str) -> Option<Fence> {
    let name = decode(lock.as_bytes())?;
    let name = std::str::from_utf8(&name).ok().filter(|name| (1..=Key::BYTES_MAX).contains(&name.len()))?;
    let digits = Some(token).filter(|token| token.bytes().all(|b| b.is_ascii_digit()))?;
    Some(Fence { lock: name.into(), token: digits.parse().ok()? })
}

/// Formats a value for `Isochrone-Fence`.
pub(crate) fn fence_value(lock: &str, token: u64) -> HeaderValue {
    HeaderValue::try_from(format!("{}={token}", encode(lock.as_bytes()))).unwrap_or(HeaderValue::from_static(""))
}

/// Parses `Idempotency-Key`.
pub(crate) fn idempotency_key(headers: &HeaderMap) -> Result<Option<IdempotencyKey>, ApiProblem> {
    let Some(field) = text(headers, &IDEMPOTENCY_KEY)? else { return Ok(None) };
    IdempotencyKey::new(field.trim()).map(Some).map_err(|e| ApiProblem::malformed(e.to_string()))
}

/// The TTL that a write requests, from `?ttl=` or else from `Cache-Control: max-age`. `max-age=0` is ignored, because browsers send it with
/// `cache: "no-cache"`, even on writes.
pub(crate) fn requested_ttl(headers: &HeaderMap, query: Option<&str>) -> Result<Option<Duration>, ApiProblem> {
    if let Some(text) = query {
        return duration(text).map(Some).ok_or_else(|| {
            ApiProblem::malformed(format!(
                "`ttl` must be a number and a unit (ms, s, m, h, d), such as `60s`, not `{}`",
                text.escape_debug()
            ))
        });
    }
    Ok(directive_seconds(headers, "max-age")?.filter(|age| !age.is_zero()))
}

/// The `stale-while-revalidate` of a write (RFC 5861 section 3), or zero.
pub(crate) fn stale_window(headers: &HeaderMap) -> Result<Duration, ApiProblem> {
    Ok(directive_seconds(headers, "stale-while-revalidate")?.unwrap_or_default())
}

/// The value of the first `Cache-Control` directive with this name.
fn directive_seconds(headers: &HeaderMap, wanted: &str) -> Result<Option<Duration>, ApiProblem> {
    for directive in headers.get_all(CACHE_CONTROL).iter().flat_map(|field| field.as_bytes().split(|&b| b == b',')) {
        let Ok(text) = std::str::from_utf8(directive) else { continue };
        let (name, value) = text.split_once('=').unwrap_or((text, ""));
        if !name.trim().eq_ignore_ascii_case(wanted) {
            continue;
        }
        let digits = value.trim().trim_matches('"');
        if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
            return Err(ApiProblem::malformed(format!("`Cache-Control: {wanted}` must be a number of seconds")));
        }
        return Ok(Some(Duration::from_secs(digits.parse().unwrap_or(u64::MAX))));
    }
    Ok(None)
}

/// Parses a duration such as `1500ms`, `60s` or `1h30m`.
pub(crate) fn duration(text: &str) -> Option<Duration> {
    isochrone_text::parse_millis(text.trim())
}

/// The TTL for a write: the requested one, or else the namespace's default, or else its maximum. A TTL above the maximum is rejected.
pub(crate) fn effective_ttl(requested: Option<Duration>, view: &NamespaceView) -> Result<Option<Duration>, ApiProblem> {
    let longest = view.ttl_max.unwrap_or(TTL_MAX).min(TTL_MAX);
    match requested {
        None => Ok(view.ttl_default.or(view.ttl_max)),
        Some(ttl) if ttl < Duration::from_millis(1) => {
            Err(ApiProblem::malformed("a TTL must be at least 1 ms; to remove the key immediately, use DELETE"))
        }
        Some(ttl) if ttl > longest => {
            Err(ApiProblem::malformed(format!("the TTL is longer than this namespace's `ttl_max` of {} seconds", longest.as_secs_f64())))
        }
        Some(ttl) => Ok(Some(ttl)),
    }
}

#[cfg(test)]
mod tests {
    use isochrone_command::Mode;

    use super::*;
    use isochrone_ident::{Hlc, Incarnation, NodeId};
    use proptest::prelude::*;

    fn headers(fields: &[(HeaderName, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.append(name.clone(), HeaderValue::from_static(value));
        }
        headers
    }

    fn view(ttl_default: Option<u64>, ttl_max: Option<u64>) -> NamespaceView {
        let seconds = |n: Option<u64>| n.map(Duration::from_secs);
        NamespaceView {
            mode: Mode::Eventual,
            evictable: false,
            ttl_default: seconds(ttl_default),
            ttl_max: seconds(ttl_max),
            value_bytes: 10,
        }
    }

    #[test]
    fn a_ttl_comes_from_the_query_first_and_then_from_cache_control() {
        let cached = headers(&[(CACHE_CONTROL, "no-transform, Max-Age=60")]);
        assert_eq!(requested_ttl(&cached, None).expect("parses"), Some(Duration::from_secs(60)));
        assert_eq!(requested_ttl(&cached, Some("5s")).expect("parses"), Some(Duration::from_secs(5)));
        assert_eq!(requested_ttl(&headers(&[(CACHE_CONTROL, "no-store")]), None).expect("parses"), None);
        assert_eq!(requested_ttl(&headers(&[(CACHE_CONTROL, "max-age=0")]), None).expect("parses"), None);
        assert!(requested_ttl(&headers(&[(CACHE_CONTROL, "max-age=soon")]), None).is_err());
    }

    #[test]
    fn a_duration_has_units() {
        assert_eq!(duration("1h30m"), Some(Duration::from_secs(5400)));
        assert_eq!(duration("250ms"), Some(Duration::from_millis(250)));
        for bad in ["", "60", "s", "1.5ms", "-1s", "1y", "99999999999999999999s", "1 s"] {
            assert_eq!(duration(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_write_without_a_ttl_takes_the_default_or_the_maximum() {
        let s = |n| Some(Duration::from_secs(n));
        assert_eq!(effective_ttl(None, &view(None, None)).expect("fits"), None);
        assert_eq!(effective_ttl(None, &view(Some(5), Some(9))).expect("fits"), s(5));
        assert_eq!(effective_ttl(None, &view(None, Some(9))).expect("fits"), s(9));
        assert_eq!(effective_ttl(s(9), &view(Some(5), Some(9))).expect("fits"), s(9));
        assert!(effective_ttl(s(10), &view(Some(5), Some(9))).is_err());
        assert!(effective_ttl(Some(Duration::ZERO), &view(None, None)).is_err());
        assert!(effective_ttl(Some(Duration::MAX), &view(None, None)).is_err());
    }

    #[test]
    fn foreign_validators_match_nothing() {
        let foreign = headers(&[(IF_MATCH, r#""abc", W/"1-2-3""#)]);
        assert_eq!(matcher(&foreign, &IF_MATCH), Some(Matcher::Versions(vec![])));
        let ours = headers(&[(IF_NONE_MATCH, r#""x""#), (IF_NONE_MATCH, r#"W/"1-2-3""#)]);
        let version = Version { hlc: Hlc(1), node: NodeId(2), incarnation: Incarnation(3) };
        assert_eq!(matcher(&ours, &IF_NONE_MATCH), Some(Matcher::Versions(vec![version])));
        let respelt = headers(&[(IF_MATCH, r#""01-2-3", "1-2-3 ", "A-2-3""#)]);
        assert_eq!(matcher(&respelt, &IF_MATCH), Some(Matcher::Versions(vec![])));
        assert_eq!(matcher(&headers(&[(IF_MATCH, "*")]), &IF_MATCH), Some(Matcher::Any));
        assert_eq!(matcher(&HeaderMap::new(), &IF_MATCH), None);
    }

    #[test]
    fn a_star_is_valid_only_alone_and_a_quoted_comma_is_no_separator() {
        let (any, none) = (Some(Matcher::Any), Some(Matcher::Versions(vec![])));
        for (text, in_match, in_none_match) in
            [(r#""x", *"#, &none, &any), (r#""x,*,y""#, &none, &none), (" * ,", &any, &any), (r#""*""#, &none, &none), ("", &none, &none)]
        {
            assert_eq!(&matcher(&headers(&[(IF_MATCH, text)]), &IF_MATCH), in_match, "{text}");
            assert_eq!(&matcher(&headers(&[(IF_NONE_MATCH, text)]), &IF_NONE_MATCH), in_none_match, "{text}");
        }
    }

    #[test]
    fn a_fence_names_a_lock_and_a_token() {
        let field = |text| fence(&headers(&[(ISOCHRONE_FENCE, text)]));
        assert_eq!(field("a=b=7").expect("parses"), Some(Fence { lock: "a=b".into(), token: 7 }));
        assert_eq!(field("jobs/%C3%A9 = 7").expect("parses"), Some(Fence { lock: "jobs/\u{e9}".into(), token: 7 }));
        for bad in ["a", "=1", "a=x", "a=", "a=+1", "a=-1", "%zz=1", "%ff=1", "a=18446744073709551616"] {
            assert!(field(bad).is_err(), "{bad}");
        }
        assert_eq!(fence_value("jobs/\u{e9}", 7), "jobs/%C3%A9=7");
    }

    #[test]
    fn an_idempotency_key_has_1_to_128_visible_characters() {
        let key = |text: &str| IdempotencyKey::new(text).map(|key| key.as_str().to_owned());
        assert_eq!(key("abc"), key("\"abc\""));
        assert!(key("").is_err() && key("a b").is_err() && key("é").is_err() && key("\"\"").is_err());
        assert!(key(&"k".repeat(128)).is_ok() && key(&"k".repeat(129)).is_err());
    }

    /// Uniformly random numbers would almost never be short.
    fn any_length_u64() -> impl Strategy<Value = u64> {
        (any::<u64>(), 0..=64_u32).prop_map(|(number, zeros)| number.unbounded_shr(zeros))
    }

    fn any_length_u128() -> impl Strategy<Value = u128> {
        (any::<u128>(), 0..=128_u32).prop_map(|(number, zeros)| number.unbounded_shr(zeros))
    }

    proptest! {
        #[test]
        fn a_states_etag_reads_back(etag in any_length_u128()) {
            let written = value(|out| put_state_etag(out, etag));
            prop_assert_eq!(state(written.as_bytes(), false), Some(etag));
            prop_assert_eq!(super::version(written.as_bytes(), false), None);
        }

        #[test]
        fn an_etag_is_the_displayed_version(hlc in any_length_u64(), node in any_length_u128(), incarnation in any_length_u64()) {
            let version = Version { hlc: Hlc(hlc), node: NodeId(node), incarnation: Incarnation(incarnation) };
            let written = value(|out| put_etag(out, &version));
            prop_assert_eq!(written.to_str().expect("ascii"), format!("\"{version}\""));
            prop_assert_eq!(super::version(written.as_bytes(), false), Some(version));
        }

        #[test]
        fn a_number_is_written_as_it_displays(number in any_length_u64()) {
            let written = value(|out| put_decimal(out, number));
            prop_assert_eq!(written.to_str().expect("ascii"), number.to_string());
        }
    }
}
