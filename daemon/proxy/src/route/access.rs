//! A route's `access` settings, compiled. [`crate::pipeline`] checks requests against them.
//!
//! Credentials do not reach the origin, so its response cannot depend on them and all admitted clients can share it. What the origin does
//! get about a client is an [`Identity`], which is part of the cache key (I2, I8).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::{AUTHORIZATION, COOKIE};
use http::{HeaderMap, HeaderName, HeaderValue};
use isochrone_auth::PasswordHash;
use isochrone_auth::signed_url::SigningKey;
use isochrone_config::{AccessMethod, AccessSpec, BasicSpec, ForwardSpec, JwtSpec};
use ring::digest::{Context, SHA256};

use super::visible_headers::cookie_name;
use super::{CacheKey, RequestHead};
use crate::jwks::JwksSource;

/// The credentials that a route needs.
#[derive(Debug)]
pub(crate) struct AccessRule {
    pub(crate) method: CompiledMethod,
    /// A hash of all settings, including secrets. A cached verdict is valid only for the same one.
    pub(crate) id: [u8; 32],
    /// The upstream headers of its identities.
    pub(crate) headers: Vec<HeaderName>,
    removes_authorization: bool,
    /// The cookie that is removed.
    cookie: Option<Box<[u8]>>,
}

#[derive(Debug)]
pub(crate) enum CompiledMethod {
    /// The keys are looked up on first use.
    Jwt(JwtSpec, OnceLock<Arc<JwksSource>>),
    SignedUrl(Vec<SigningKey>),
    Basic(BasicUsers),
    Forward(ForwardSpec),
}

#[derive(Debug)]
pub(crate) struct BasicUsers {
    pub(crate) hashes: BTreeMap<String, PasswordHash>,
    /// The value of `WWW-Authenticate`.
    pub(crate) challenge: HeaderValue,
}

impl BasicUsers {
    fn new(spec: &BasicSpec, report: &mut impl FnMut(String)) -> Self {
        let mut hashes = BTreeMap::new();
        for (user, hash) in &spec.users {
            match PasswordHash::parse(hash.expose()) {
                Ok(_) if user.contains(':') => {
                    report(format!("the user name `{user}` has a colon, which Basic authentication does not allow"))
                }
                Ok(hash) => drop(hashes.insert(user.clone(), hash)),
                Err(error) => report(format!("the password hash of the user `{user}` is invalid: {error}")),
            }
        }
        let challenge = format!("Basic realm=\"{}\", charset=\"UTF-8\"", spec.realm.replace('\\', "\\\\").replace('"', "\\\""));
        Self { hashes, challenge: HeaderValue::from_bytes(challenge.as_bytes()).unwrap_or(HeaderValue::from_static("Basic")) }
    }
}

impl AccessRule {
    /// `None` for `access = "off"`. Invalid settings are reported to `report`.
    pub(super) fn new(spec: &AccessSpec, report: &mut impl FnMut(String)) -> Option<Self> {
        let (mut id, mut cookie, mut reads_authorization) = (PartsDigest::new(format!("{spec:?}").as_bytes()), None, true);
        let (method, headers) = match spec.method.as_ref()? {
            AccessMethod::Jwt(jwt) => {
                cookie = jwt.cookie.as_ref().map(|name| name.as_bytes().into());
                (CompiledMethod::Jwt(jwt.clone(), OnceLock::new()), jwt.headers.keys().cloned().collect())
            }
            AccessMethod::SignedUrl(keys) => {
                reads_authorization = false;
                keys.iter().for_each(|key| id.add(Some(key.expose().as_bytes())));
                (CompiledMethod::SignedUrl(keys.iter().map(|key| SigningKey::new(key.expose().as_bytes())).collect()), Vec::new())
            }
            AccessMethod::Basic(basic) => {
                basic.users.values().for_each(|hash| id.add(Some(hash.expose().as_bytes())));
                (CompiledMethod::Basic(BasicUsers::new(basic, report)), Vec::from_iter(basic.user_header.clone()))
            }
            AccessMethod::Forward(forward) => {
                reads_authorization = forward.request_headers.iter().any(|name| AUTHORIZATION == **name);
                (CompiledMethod::Forward(forward.clone()), forward.response_headers.clone())
            }
            _ => {
                report("this kind of `access` is not supported".to_owned());
                return None;
            }
        };
        Some(Self {
            method,
            id: id.finish(),
            headers: super::pattern::header_names(headers.iter(), report),
            removes_authorization: reads_authorization && !spec.pass_credentials,
            cookie: cookie.filter(|_| !spec.pass_credentials),
        })
    }

    /// The setting's name.
    pub(super) const fn name(&self) -> &'static str {
        match self.method {
            CompiledMethod::Jwt(..) => "jwt",
            CompiledMethod::SignedUrl(_) => "signed_url",
            CompiledMethod::Basic(_) => "basic",
            CompiledMethod::Forward(_) => "forward",
        }
    }

    /// Whether its identities are not all the same.
    pub(crate) fn has_identities(&self) -> bool {
        !self.headers.is_empty() || matches!(&self.method, CompiledMethod::Jwt(jwt, _) if !jwt.key_claims.is_empty())
    }

    pub(crate) const fn signs_urls(&self) -> bool {
        matches!(self.method, CompiledMethod::SignedUrl(_))
    }

    /// Whether a forward service gets the request's URL.
    pub(super) const fn forwards_url(&self) -> bool {
        matches!(&self.method, CompiledMethod::Forward(spec) if spec.send_url)
    }

    /// The client's headers that a forward service gets.
    pub(super) fn checked_headers(&self) -> &[String] {
        if let CompiledMethod::Forward(spec) = &self.method { &spec.request_headers } else { &[] }
    }

    pub(super) const fn removes_authorization(&self) -> bool {
        self.removes_authorization
    }

    pub(super) const fn removes_a_cookie(&self) -> bool {
        self.cookie.is_some()
    }

    /// Whether this `name=value` is removed.
    pub(super) fn removes_cookie(&self, cookie: &[u8]) -> bool {
        self.cookie.as_deref().is_some_and(|name| name == cookie_name(cookie))
    }

    /// Removes the credentials from an upstream request, whose cookies are in one line.
    pub(super) fn remove_credentials(&self, headers: &mut HeaderMap) {
        if self.removes_authorization {
            headers.remove(AUTHORIZATION);
        }
        if let Some(line) = self.cookie.as_ref().and_then(|_| headers.remove(COOKIE)) {
            let cookies = line.as_bytes().split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
            let kept: Vec<_> = cookies.filter(|cookie| !cookie.is_empty() && !self.removes_cookie(cookie)).collect();
            headers.extend(HeaderValue::from_bytes(&kept.join(&b"; "[..])).ok().filter(|line| !line.is_empty()).map(|line| (COOKIE, line)));
        }
    }
}

/// What an origin may know about an admitted client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
    /// A digest, so that diagnostics show no names.
    key_part: String,
}

impl Identity {
    /// An identity with a value for each of `names`, followed by values that only the cache key has. `None` if a header cannot carry its
    /// value unchanged.
    pub(crate) fn new(names: &[HeaderName], values: impl IntoIterator<Item = Option<Vec<u8>>>) -> Option<Self> {
        let (mut digest, mut headers, mut names) = (PartsDigest::new(b"identity"), Vec::new(), names.iter());
        for value in values {
            let name = names.next();
            digest.add(name.map(|name| name.as_str().as_bytes()));
            digest.add(value.as_deref());
            if let Some((name, value)) = name.zip(value) {
                headers.push((name.clone(), HeaderValue::from_bytes(&value).ok().filter(|_| value.trim_ascii() == value)?));
            }
        }
        Some(Self { headers, key_part: URL_SAFE_NO_PAD.encode(&digest.finish()[..18]) })
    }

    pub(crate) fn add_to(&self, key: &mut CacheKey) {
        if !crate::planted::PlantedBug::IdentityNotInKey.is_planted() {
            key.add_part("identity", &self.key_part);
        }
    }
}

/// A SHA-256 over several values, which no other sequence of values has.
pub(crate) struct PartsDigest(Context);

impl PartsDigest {
    pub(crate) fn new(first: &[u8]) -> Self {
        let mut digest = Self(Context::new(&SHA256));
        digest.add(Some(first));
        digest
    }

    pub(crate) fn add(&mut self, value: Option<&[u8]>) {
        self.0.update(&value.map_or(u64::MAX, |value| value.len() as u64).to_le_bytes());
        self.0.update(value.unwrap_or_default());
    }

    pub(crate) fn finish(self) -> [u8; 32] {
        self.0.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

/// What the access phase knows about a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AccessInput<'a> {
    /// As the client sent it.
    pub(crate) head: &'a RequestHead<'a>,
    pub(crate) host: &'a str,
    pub(crate) port: Option<u16>,
    /// The path in normal form, and the query.
    pub(crate) target: &'a str,
    pub(crate) is_https: bool,
    pub(crate) client: IpAddr,
}
