//! A client: builds the request for an action, and reads the response at its own pace.

use std::io::Read;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::LocalBoxStream;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use super::message::{Headers, Protocol, REQUEST_ID, Request, RequestHead, ResponseHead, Upload};
use super::resource::{Login, Resource, SECRET};
use super::setup::{HOST, LOAD_BALANCER, SHOP_HOST, STAFF, Section};
use super::workload::{Action, Client, Profile};

/// What a client remembers of its last 200 or 206.
#[derive(Debug, Clone, Default)]
pub(super) struct CachedCopy {
    pub(super) etag: Option<String>,
    /// The ETag that the client would hold if there were no proxy.
    pub(super) origin_etag: Option<String>,
    pub(super) last_modified: Option<String>,
    pub(super) version: u32,
}

impl Client {
    pub(super) fn target(&self, resource: &Resource) -> String {
        resource.path().replacen(self.profile.spelling.0, self.profile.spelling.1, 1) + &self.profile.query
    }

    /// The request as it reaches the daemon, which is after the load balancer if the client uses that.
    pub(super) fn request(&self, id: usize, resource: &Resource, action: &Action, copy: &CachedCopy) -> Request {
        let is_purge = matches!(action, Action::Purge | Action::PurgeOtherSite);
        let mut headers = Headers::default();
        headers.add("Host", if resource.section == Section::Shop { SHOP_HOST } else { HOST });
        headers.add(REQUEST_ID, id);
        if !is_purge {
            self.profile.add_headers(resource.login, &mut headers);
        }
        let protocol = if matches!(action, Action::OfferUpgrade(_) | Action::BrokenPost) { Protocol::Http1 } else { self.protocol };
        let (method, upload) = add_action_headers(action, id, copy, &mut headers);
        if resource.compresses && headers.has("Range") {
            // Browsers do the same. A range of the compressed variant would be valid, but could not be compared.
            headers.set("Accept-Encoding", "identity");
        }
        let address = if is_purge { STAFF } else { self.profile.address };
        if self.uses_load_balancer {
            let forged = headers.get("X-Forwarded-For").map(|forged| format!("{forged}, ")).unwrap_or_default();
            headers.set("X-Forwarded-For", format!("{forged}{address}"));
            headers.add("X-Forwarded-Proto", if self.profile.is_https { "https" } else { "http" });
        }
        let target = if *action == Action::PurgeOtherSite { "/".to_owned() } else { self.target(resource) };
        Request {
            id,
            daemon: self.daemon,
            protocol,
            is_tls: self.profile.is_https && !self.uses_load_balancer,
            peer: if self.uses_load_balancer { LOAD_BALANCER } else { address },
            head: RequestHead { method: method.to_owned(), target, headers },
            upload,
        }
    }
}

impl Profile {
    fn add_headers(&self, login: Login, headers: &mut Headers) {
        let mut cookies = Vec::new();
        cookies.extend(self.has_analytics_cookie.then(|| "_ga=GA1.2.3".to_owned()));
        cookies.extend(self.has_beta_cookie.then(|| "beta=1".to_owned()));
        match (self.user, login) {
            (None, _) => {}
            (Some(user), Login::Cookie(name)) => cookies.push(format!("{name}={SECRET}{user}")),
            (Some(user), Login::Header(name)) => headers.add(name, format!("{SECRET}{user}")),
            (Some(user), Login::Basic) => headers.add("Authorization", format!("Basic {SECRET}{user}")),
            (Some(user), Login::Ntlm) => headers.add("Authorization", format!("NTLM {SECRET}{user}")),
        }
        if !cookies.is_empty() {
            headers.add("Cookie", cookies.join("; "));
        }
        if self.has_beta_header {
            headers.add("X-Beta", "yes");
        }
        headers.add("Accept-Language", self.language);
        if let Some(encodings) = self.accept_encoding {
            headers.add("Accept-Encoding", encodings);
        }
    }
}

/// Returns the method and the body of the action.
fn add_action_headers(action: &Action, id: usize, copy: &CachedCopy, headers: &mut Headers) -> (&'static str, Upload) {
    let mut add = |name, value: Option<&str>| value.into_iter().for_each(|value| headers.add(name, value));
    match action {
        Action::Revalidate => {
            add("If-None-Match", copy.etag.as_deref());
            add("If-Modified-Since", copy.last_modified.as_deref());
        }
        Action::Reload(directives) => add("Cache-Control", Some(directives)),
        Action::Seek(range) => add("Range", Some(&format!("bytes={range}"))),
        Action::Resume(range) => {
            add("Range", Some(&format!("bytes={range}")));
            add("If-Range", copy.etag.as_deref().filter(|etag| !etag.starts_with("W/")));
        }
        Action::OfferUpgrade(protocol) => {
            add("Upgrade", Some(protocol));
            add("Connection", Some("Upgrade"));
        }
        Action::Forge(name, value) => add(name, Some(value)),
        Action::Put => add("If-Match", copy.etag.as_deref()),
        Action::PurgeOtherSite => add("xkey-purge", Some(&(0..4_000).map(|tag| format!("{id}-{tag}")).collect::<Vec<_>>().join(" "))),
        _ => {}
    }
    let (method, upload) = match action {
        Action::Head => ("HEAD", Upload::None),
        Action::Post => ("POST", Upload::Whole),
        Action::BrokenPost => ("POST", Upload::Broken),
        Action::Put => ("PUT", Upload::Whole),
        Action::Delete => ("DELETE", Upload::None),
        Action::Purge => ("PURGE", Upload::None),
        Action::PurgeOtherSite => ("PURGEKEYS", Upload::None),
        _ => ("GET", Upload::None),
    };
    if upload != Upload::None {
        headers.add("Content-Length", Upload::BYTES.len());
    }
    (method, upload)
}

/// What a client does after the first bytes of a body.
pub(super) enum Pace {
    Continue,
    Leave,
    /// Reports how many bytes it has, and reads on when the sender of the `watch` channel is dropped.
    Pause(oneshot::Sender<usize>, watch::Receiver<()>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Ending {
    Complete,
    /// The client abandoned the response.
    Left,
    /// The connection or the stream failed with this error.
    Broken(String),
    /// Nothing arrived for too long.
    Stalled,
}

pub(super) type BodyStream = LocalBoxStream<'static, Result<Bytes, String>>;

#[derive(Debug)]
pub(super) struct Response {
    pub(super) head: ResponseHead,
    /// A copy, so that the client holds none of the proxy's buffers.
    pub(super) body: Vec<u8>,
    pub(super) ending: Ending,
}

impl Response {
    /// Waits for a response and reads its body. `read_timeout` bounds each wait for the proxy.
    pub(super) async fn read(
        sent: impl Future<Output = Result<(ResponseHead, BodyStream), String>>,
        pace: Pace,
        silence_max: Duration,
    ) -> Self {
        let without_head = |ending| Self { head: ResponseHead::default(), body: Vec::new(), ending };
        let (head, mut stream) = match timeout(silence_max, Box::pin(sent)).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return without_head(Ending::Broken(error)),
            Err(_) => return without_head(Ending::Stalled),
        };
        let (mut body, mut pace) = (Vec::new(), pace);
        let ending = loop {
            match timeout(silence_max, stream.next()).await {
                Ok(Some(Ok(bytes))) => body.extend_from_slice(&bytes),
                Ok(Some(Err(error))) => break Ending::Broken(error),
                Ok(None) => break Ending::Complete,
                Err(_) => break Ending::Stalled,
            }
            match std::mem::replace(&mut pace, Pace::Continue) {
                Pace::Continue => {}
                Pace::Leave => break Ending::Left,
                Pace::Pause(paused, mut resume) => {
                    let _ = paused.send(body.len());
                    let _ = resume.changed().await;
                }
            }
        };
        Self { head, body, ending }
    }

    /// The body without its content coding. `None` if it cannot be decoded.
    pub(super) fn into_decoded(self) -> Option<Vec<u8>> {
        let mut decoded = Vec::new();
        let result = match self.head.headers.get("Content-Encoding") {
            None => return Some(self.body),
            // A part of a compressed body tells nothing.
            Some(_) if self.ending != Ending::Complete || self.body.is_empty() => return Some(Vec::new()),
            Some("gzip") => flate2::read::GzDecoder::new(&self.body[..]).read_to_end(&mut decoded).map(drop),
            Some("br") => brotli::BrotliDecompress(&mut &self.body[..], &mut decoded),
            Some("zstd") => zstd::stream::copy_decode(&self.body[..], &mut decoded),
            Some(_) => return None,
        };
        result.ok().map(|()| decoded)
    }
}
