//! One URL of the origin: how it is personalised, how it is careless, and its response to a request.
//!
//! [`Resource::respond`] is pure. The origin uses it to serve the proxy, and the checks use it as the oracle.

use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use rand::RngExt;
use rand::rngs::StdRng;
use xxhash_rust::xxh3::xxh3_64;

use super::Form;
use super::content::{Audience, Content};
use super::message::{Headers, REQUEST_ID, RequestHead};
use super::setup::{CAMPAIGN, Section, Setup};

/// The lifetime of responses that expire during a run.
pub(super) const SHORT_LIFETIME: Duration = Duration::from_secs(2);
/// Precedes the user's name in every session cookie and credential.
pub(super) const SECRET: &str = "secret-of-";
/// A header value with bytes above 127.
pub(super) const NON_ASCII_VALUE: &str = "café crème";

pub(super) fn pick<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A short text.
    Page,
    /// A binary of several MiB.
    File,
    /// A private download that works once.
    Ticket,
    /// A redirect within the site.
    Redirect,
    /// A 204 that still has the length of the body that the framework dropped.
    NoContent,
}

/// What the origin says about caching.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Caching {
    /// Fresh for longer than any run.
    Long,
    Short,
    StaleWhileRevalidate,
    StaleIfError,
    /// No `Cache-Control`.
    NoCacheControl,
    NoCache,
    /// `public, max-age=0`, as Express sends it with every file.
    Expired,
    /// Not to be shared, in these words.
    Private(&'static str),
    /// `private, no-store`, beside a lifetime in `Surrogate-Control`.
    PrivateWithSurrogate,
    /// `private` for signed-in users, and a short lifetime for guests.
    PrivateForUsers,
}

/// Where the origin looks for the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Login {
    Cookie(&'static str),
    Basic,
    /// An API key, or the header of a sign-on gateway.
    Header(&'static str),
    /// It authenticates the connection, not the request.
    Ntlm,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ETag {
    None,
    /// One for all variants, made from the record alone.
    OfRecord,
    OfVariant,
    /// Made from the file's time, which differs between upstreams.
    OfUpstream,
    /// Weak in a 200, strong in a 304.
    Mixed,
}

/// What the origin sends for a `Range`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ranges {
    Exact,
    Ignored,
    Shortened,
    ToTheEnd,
    /// A correctly labelled range that starts too early.
    Earlier,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SetCookie {
    Never,
    Always,
    /// Only a 304 renews the session.
    OnNotModified,
    /// Always, with a name that browsers accept only with `Path=/`.
    WithHostPrefix,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    Length,
    DoubledLength,
    Chunked,
    /// Chunks, and a wrong `Content-Length` left over from before compression.
    LengthBesideChunks,
    UntilClose,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Condition {
    #[default]
    Healthy,
    /// Responds with 503.
    Unavailable,
    /// Closes the connection in the middle of each body.
    Dying,
    /// Closes the connection without a response.
    Restarting,
    /// Responds with this status from now on.
    Withdrawn(u16),
}

/// What changes about a resource during a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct State {
    pub(super) version: u32,
    pub(super) condition: Condition,
    pub(super) is_ticket_used: bool,
}

/// The request properties that a resource is personalised by.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Personalisation {
    pub(super) user: bool,
    pub(super) language: bool,
    pub(super) scheme: bool,
    /// The query, including the order of its parameters.
    pub(super) query: bool,
}

#[derive(Debug, Clone)]
pub(super) struct Resource {
    pub(super) id: usize,
    pub(super) kind: Kind,
    pub(super) section: Section,
    /// The end of its path.
    pub(super) name: &'static str,
    pub(super) length: usize,
    pub(super) caching: Caching,
    pub(super) login: Login,
    pub(super) personal: Personalisation,
    pub(super) sends_vary: bool,
    pub(super) etag: ETag,
    pub(super) sends_last_modified: bool,
    /// Whether its 304 has no headers.
    pub(super) sends_bare_304: bool,
    pub(super) ranges: Ranges,
    pub(super) set_cookie: SetCookie,
    pub(super) compresses: bool,
    pub(super) framing: Framing,
    pub(super) folds_a_header: bool,
    pub(super) sends_early_hints: bool,
    /// The time until the response headers.
    pub(super) delay: Duration,
    /// A long poll: alice's requests wait for this long, and then lose their connection.
    pub(super) poll_time: Option<Duration>,
}

/// A response of the origin.
#[derive(Debug, Clone, Default)]
pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) headers: Headers,
    /// The representation that it carries or confirms.
    pub(super) content: Option<Content>,
    /// The bytes of the representation in its body.
    pub(super) range: Range<usize>,
    /// Whether the origin forbids sharing it.
    pub(super) is_private: bool,
    /// Whether the origin gives it an explicit lifetime.
    pub(super) has_lifetime: bool,
}

impl Resource {
    /// A public file without any carelessness.
    pub(super) fn file(id: usize, length: usize) -> Self {
        Self {
            id,
            kind: Kind::File,
            section: Section::Plain,
            name: "film.mp4",
            length,
            caching: Caching::Long,
            login: Login::Cookie("member"),
            personal: Personalisation::default(),
            sends_vary: false,
            etag: ETag::OfRecord,
            sends_last_modified: false,
            sends_bare_304: false,
            ranges: Ranges::Exact,
            set_cookie: SetCookie::Never,
            compresses: false,
            framing: Framing::Length,
            folds_a_header: false,
            sends_early_hints: false,
            delay: Duration::ZERO,
            poll_time: None,
        }
    }

    /// A file just above the size from which the proxy stores slices, or one of 2 MiB.
    pub(super) fn generate_file(id: usize, rng: &mut StdRng) -> Self {
        let is_private = rng.random_bool(0.2);
        let length = pick(rng, &[2 << 20, 8 << 20, 8 << 20, 8 << 20, 12 << 20]) + rng.random_range(1..500_000);
        Self {
            kind: if is_private && rng.random_bool(0.5) { Kind::Ticket } else { Kind::File },
            caching: if is_private { Caching::Private("private, no-store") } else { Caching::Long },
            personal: Personalisation { user: is_private, ..Personalisation::default() },
            etag: pick(rng, &[ETag::OfRecord, ETag::OfRecord, ETag::OfUpstream, ETag::OfUpstream, ETag::None]),
            sends_last_modified: rng.random(),
            ranges: Self::generate_ranges(rng),
            framing: pick(rng, &[Framing::Length, Framing::Length, Framing::Length, Framing::Length, Framing::Chunked]),
            delay: Duration::from_millis(pick(rng, &[0, 30])),
            ..Self::file(id, length)
        }
    }

    fn generate_ranges(rng: &mut StdRng) -> Ranges {
        if rng.random() { Ranges::Exact } else { pick(rng, &[Ranges::Ignored, Ranges::Shortened, Ranges::ToTheEnd, Ranges::Earlier]) }
    }

    fn generate_caching(rng: &mut StdRng) -> Caching {
        let private = ["private", "no-store", "private, max-age=600", "private; max-age=600", "max-age=600 private", "public, No-Store"];
        match rng.random_range(0..16) {
            0..3 => Caching::Long,
            3..5 => Caching::Short,
            5 => Caching::StaleWhileRevalidate,
            6 => Caching::StaleIfError,
            7..10 => Caching::NoCacheControl,
            10 => Caching::NoCache,
            11..13 => Caching::Private(pick(rng, &private)),
            13 => Caching::PrivateWithSurrogate,
            _ => Caching::PrivateForUsers,
        }
    }

    pub(super) fn generate_page(id: usize, setup: &Setup, rng: &mut StdRng) -> Self {
        use Section::{Fixed, Live, Plain, Special, Staff, Trial};
        let kind = if rng.random_bool(0.88) { Kind::Page } else { pick(rng, &[Kind::Ticket, Kind::Redirect, Kind::NoContent]) };
        let session = Login::Cookie(setup.session_cookie());
        let is_real = setup.form == Form::Sockets;
        Self {
            id,
            kind,
            section: if rng.random_bool(0.6) { Plain } else { pick(rng, &[Live, Live, Fixed, Fixed, Trial, Trial, Trial, Staff, Special]) },
            // Only a listener accepts the characters that `http::Uri` cannot hold.
            name: pick(rng, &["", "", "index.html", "a%2cb", "caf%c3%a9", "café", "{\"x\"}", if is_real { "<`b`>" } else { "a|b" }]),
            length: pick(rng, &[300, 700, 1_500, 3_000]),
            caching: if kind == Kind::Ticket { Caching::Private("no-store") } else { Self::generate_caching(rng) },
            login: pick(rng, &[session, session, Login::Cookie("member"), Login::Cookie("member"), Login::Cookie("member"), Login::Basic]),
            personal: Personalisation {
                user: rng.random_bool(0.7),
                language: rng.random_bool(0.3),
                scheme: rng.random_bool(0.4),
                query: rng.random_bool(0.4),
            },
            sends_vary: rng.random(),
            etag: pick(rng, &[ETag::None, ETag::OfRecord, ETag::OfRecord, ETag::OfRecord, ETag::OfVariant, ETag::OfUpstream, ETag::Mixed]),
            sends_last_modified: rng.random_bool(0.4),
            sends_bare_304: rng.random_bool(0.25),
            ranges: Self::generate_ranges(rng),
            set_cookie: if rng.random_bool(0.75) { SetCookie::Never } else { pick(rng, &[SetCookie::Always, SetCookie::OnNotModified]) },
            compresses: rng.random_bool(0.3),
            framing: match rng.random_range(0..10) {
                0..5 => Framing::Length,
                5..7 => Framing::Chunked,
                _ => pick(rng, &[Framing::DoubledLength, Framing::LengthBesideChunks, Framing::UntilClose]),
            },
            folds_a_header: rng.random_bool(0.05),
            sends_early_hints: rng.random_bool(0.1),
            poll_time: None,
            delay: Duration::from_millis(if !is_real && rng.random_bool(0.03) { 6_000 } else { pick(rng, &[0, 0, 20, 150]) }),
        }
    }

    /// A page whose users are identified by a header that the proxy cannot know. Most have no lifetime.
    pub(super) fn generate_api(id: usize, setup: &Setup, rng: &mut StdRng) -> Self {
        let page = Self::generate_page(id, setup, rng);
        Self {
            kind: Kind::Page,
            section: pick(rng, &[Section::Plain, Section::Stale]),
            caching: pick(
                rng,
                &[Caching::NoCacheControl, Caching::NoCacheControl, Caching::NoCacheControl, Caching::Expired, Caching::Long],
            ),
            login: Login::Header(pick(rng, &["X-Api-Key", "Remote-User", "Sec-Username", "X-Goog-Authenticated-User-Email"])),
            personal: Personalisation { user: true, ..page.personal },
            sends_vary: rng.random_bool(0.2),
            set_cookie: SetCookie::Never,
            delay: page.delay.min(Duration::from_millis(150)),
            ..page
        }
    }

    pub(super) fn path(&self) -> String {
        format!("{}/r{}/~ann/{}", self.section.prefix(), self.id, self.name)
    }

    /// The id of the resource that a path names.
    pub(super) fn id_in(path: &str) -> Option<usize> {
        path.replace("%2f", "/").split('/').find_map(|segment| segment.strip_prefix('r')?.parse().ok())
    }

    /// The `Location` of its redirect. Behind the rewrite rule, removing the prefix would leave two slashes.
    pub(super) fn location(request: &RequestHead) -> &'static str {
        if request.target.starts_with("/beta/") { "/beta//elsewhere.test/" } else { "/moved/café?from=a%2cb" }
    }

    /// For how long this request is held as a long poll.
    pub(super) fn poll_time_of(&self, request: &RequestHead) -> Option<Duration> {
        if self.user(request) == Some("alice") { self.poll_time } else { None }
    }

    pub(super) fn user<'a>(&self, request: &'a RequestHead) -> Option<&'a str> {
        let secret = match self.login {
            Login::Cookie(name) => request.headers.cookie(name),
            Login::Header(name) => request.headers.get(name),
            Login::Basic | Login::Ntlm => request.headers.get("Authorization"),
        };
        secret?.split_once(SECRET).map(|(_, user)| user)
    }

    pub(super) fn audience(&self, request: &RequestHead) -> Audience {
        let part = |is_used: bool, value: Option<&str>| value.filter(|_| is_used).unwrap_or_default().to_owned();
        Audience {
            user: part(self.personal.user, self.user(request)),
            language: part(self.personal.language, request.headers.get("Accept-Language")),
            scheme: part(self.personal.scheme, request.headers.get("X-Forwarded-Proto")),
            query: part(self.personal.query, Some(&request.query().replace(&format!("&{CAMPAIGN}"), ""))),
            is_beta: request.target.starts_with("/beta/") || request.headers.has("X-Release"),
        }
    }

    /// The response of that upstream to a request.
    pub(super) fn respond(&self, request: &RequestHead, state: State, upstream: usize) -> Reply {
        let content = Content { resource: self.id, version: state.version, audience: self.audience(request) };
        let etag = self.etag_of(&content, upstream);
        let refusal = match state.condition {
            _ if !request.is_read() => {
                Some(if request.headers.get("If-Match").is_some_and(|tag| !is_strong_match(tag, &etag)) { 412 } else { 204 })
            }
            _ if self.poll_time_of(request).is_some() => Some(503),
            Condition::Unavailable | Condition::Restarting => Some(503),
            Condition::Withdrawn(status) => Some(status),
            Condition::Healthy | Condition::Dying => state.is_ticket_used.then_some(410),
        };
        if let Some(status) = refusal {
            let mut reply = Reply { status, is_private: true, ..Reply::default() };
            reply.headers.add("Cache-Control", "no-store");
            if status == 302 {
                reply.headers.add("Location", "/login");
            }
            return reply;
        }
        let mut reply = self.describe(request);
        match self.kind {
            Kind::Redirect => {
                reply.status = 301;
                reply.headers.add("Location", Self::location(request));
            }
            Kind::NoContent => reply.status = 204,
            Kind::Page | Kind::File | Kind::Ticket => self.represent(request, &mut reply, etag, state.version),
        }
        if self.set_cookie == SetCookie::Always || (self.set_cookie == SetCookie::OnNotModified && reply.status == 304) {
            reply.headers.add("Set-Cookie", format!("visit={}", request.headers.get(REQUEST_ID).unwrap_or_default()));
        }
        if self.set_cookie == SetCookie::WithHostPrefix {
            reply
                .headers
                .add("Set-Cookie", format!("__Host-visit={}; Path=/; Secure", request.headers.get(REQUEST_ID).unwrap_or_default()));
        }
        Reply { content: Some(content), ..reply }
    }

    fn etag_of(&self, content: &Content, upstream: usize) -> Option<String> {
        let suffix = match self.etag {
            ETag::None => return None,
            ETag::OfRecord | ETag::Mixed => 0,
            ETag::OfVariant => xxh3_64(content.to_string().as_bytes()),
            ETag::OfUpstream => upstream as u64,
        };
        Some(format!("\"r{}v{}x{suffix:x}\"", self.id, content.version))
    }

    /// A reply with the headers that say who may cache it.
    fn describe(&self, request: &RequestHead) -> Reply {
        let short = format!("max-age={}", SHORT_LIFETIME.as_secs());
        let (cache_control, is_private, has_lifetime) = match self.caching {
            Caching::Long => ("max-age=600".to_owned(), false, true),
            Caching::Private(words) => (words.to_owned(), true, false),
            Caching::PrivateWithSurrogate => ("private, no-store".to_owned(), true, false),
            Caching::PrivateForUsers if self.user(request).is_some() => ("private".to_owned(), true, false),
            Caching::Short | Caching::PrivateForUsers => (short, false, true),
            Caching::StaleWhileRevalidate => (format!("{short}, stale-while-revalidate=600"), false, true),
            Caching::StaleIfError => (format!("{short}, stale-if-error=600"), false, true),
            Caching::NoCacheControl => (String::new(), false, false),
            Caching::Expired => ("public, max-age=0".to_owned(), false, false),
            Caching::NoCache => ("no-cache".to_owned(), false, false),
        };
        let mut headers = Headers::default();
        if !cache_control.is_empty() {
            headers.add("Cache-Control", cache_control);
        }
        if self.caching == Caching::PrivateWithSurrogate {
            headers.add("Surrogate-Control", "max-age=600");
        }
        let login_header = match self.login {
            Login::Cookie(_) => "Cookie",
            Login::Header(name) => name,
            Login::Basic | Login::Ntlm => "Authorization",
        };
        let vary = [
            (self.sends_vary && self.personal.user, login_header),
            (self.sends_vary && self.personal.language, "Accept-Language"),
            (self.compresses, "Accept-Encoding"),
        ];
        vary.iter().filter(|(is_sent, _)| *is_sent).for_each(|(_, name)| headers.add("Vary", name));
        Reply { headers, is_private, has_lifetime, ..Reply::default() }
    }

    /// Makes the reply a 200, a 206 or a 304.
    fn represent(&self, request: &RequestHead, reply: &mut Reply, etag: Option<String>, version: u32) {
        let modified = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(1_600_000_000 + u64::from(version) * 60));
        let is_unchanged = match request.headers.get("If-None-Match") {
            Some(tags) => tags.split(',').any(|tag| is_strong_match(tag.trim().trim_start_matches("W/"), &etag)),
            None => self.sends_last_modified && request.headers.get("If-Modified-Since") == Some(&modified),
        };
        let is_range_valid = request.headers.get("If-Range").is_none_or(|tag| is_strong_match(tag, &etag) || tag == modified);
        let range = request.headers.range(self.length).filter(|_| is_range_valid && request.method == "GET");
        (reply.status, reply.range) = match range.and_then(|range| self.range_sent(range)) {
            _ if is_unchanged => (304, 0..0),
            Some(range) => (206, range),
            None => (200, 0..self.length),
        };
        if is_unchanged && self.sends_bare_304 {
            reply.headers = Headers::default();
            return;
        }
        let is_gzipped = reply.status == 200 && self.compresses && request.headers.lists("Accept-Encoding", "gzip");
        if let Some(etag) = etag {
            let is_weak = is_gzipped || (self.etag == ETag::Mixed && !is_unchanged);
            reply.headers.add("ETag", format!("{}{etag}", if is_weak { "W/" } else { "" }));
        }
        if self.sends_last_modified {
            reply.headers.add("Last-Modified", modified);
        }
        if is_unchanged {
            return;
        }
        reply.headers.add("Content-Type", if self.is_text() { "text/html" } else { "video/mp4" });
        reply.headers.add("Accept-Ranges", "bytes");
        reply.headers.add("X-Note", if self.folds_a_header { NON_ASCII_VALUE.replace(' ', "\r\n ") } else { NON_ASCII_VALUE.to_owned() });
        if is_gzipped {
            reply.headers.add("Content-Encoding", "gzip");
        }
        if reply.status == 206 {
            reply.headers.add("Content-Range", format!("bytes {}-{}/{}", reply.range.start, reply.range.end - 1, self.length));
        }
    }

    pub(super) const fn is_text(&self) -> bool {
        self.length < 1 << 20
    }

    /// The range that it sends for a requested one. `None` if it sends everything.
    pub(super) fn range_sent(&self, Range { start, end }: Range<usize>) -> Option<Range<usize>> {
        let range = match self.ranges {
            Ranges::Exact => start..end,
            Ranges::Ignored => return None,
            Ranges::Shortened => start..end.min(start + (self.length / 4).min(256 << 10)),
            Ranges::ToTheEnd => start..self.length,
            Ranges::Earlier => start.saturating_sub(100)..if start < 100 { end } else { end - 100 },
        };
        Some(range).filter(|range| !range.is_empty())
    }
}

fn is_strong_match(tag: &str, etag: &Option<String>) -> bool {
    etag.as_deref() == Some(tag)
}
