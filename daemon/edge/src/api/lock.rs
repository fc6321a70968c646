//! The lock routes: acquire (with optional queueing), renew, release and read (rules L1 to L6).

use std::time::Duration;

use http::{HeaderMap, Method, Response, StatusCode};
use isochrone_command::{LockAcquire, LockHeld, LockName, LockRead, LockRelease, LockRenew, LockState, Receipt, Refusal};
use isochrone_ident::Key;
use isochrone_listener::auth::{ClientIdentity, Right};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::fingerprint::RequestFingerprint;
use super::read::with_problem;
use super::typed::check_json;
use super::{Api, RoutedRequest, empty, forbidden, json_line, within};
use crate::auth::LOCKS;
use crate::body::ResponseBody;
use crate::headers;
use crate::json;
use crate::path::decode;
use crate::problem::{ApiProblem, Kind};
use crate::route::broken_escape;
use crate::upload::{self, RequestBody};

/// The largest body of a lock request. It fits an owner, a lease and some numbers, however they are escaped.
const BODY_BYTES_MAX: u64 = 16 << 10;

/// The highest `above`. Not every JSON parser represents larger integers exactly (RFC 8259 section 6).
const ABOVE_MAX: u64 = (1 << 53) - 1;

const ACQUIRE: &str = r#"{"owner": "...", "ttl_ms": 10000, "wait_ms": 0}"#;
const RENEW: &str = r#"{"lease": "...", "ttl_ms": 10000}, and optionally "above" to get a higher token"#;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AcquireBody {
    owner: Option<String>,
    ttl_ms: u64,
    #[serde(default)]
    wait_ms: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RenewBody {
    lease: String,
    ttl_ms: u64,
    above: Option<u64>,
}

impl Api {
    pub(super) async fn lock<B: RequestBody>(&self, request: RoutedRequest, body: B) -> Result<Response<ResponseBody>, ApiProblem> {
        let right = if request.parts.method.is_safe() { Right::Read } else { Right::Write };
        if !request.identity.may(right, Some(LOCKS)) {
            return Err(forbidden(&request.identity, right, LOCKS));
        }
        let name = lock_name(&request.tail)?;
        match request.parts.method {
            Method::POST => self.acquire_lock(name, &request, body).await,
            Method::PUT => self.renew_lock(name, &request, body).await,
            Method::DELETE => self.release_lock(name, &request).await,
            _ => self.read_lock(name).await,
        }
    }

    async fn acquire_lock<B: RequestBody>(
        &self,
        name: LockName,
        request: &RoutedRequest,
        body: B,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let idempotency_key = request.identity.scope_key_to_secret(headers::idempotency_key(&request.parts.headers)?);
        let AcquireBody { owner, ttl_ms, wait_ms } = self.lock_body(request, body, ACQUIRE).await?;
        let owner = owner.unwrap_or_else(|| default_owner(&request.identity).to_owned());
        if owner.len() > LockAcquire::OWNER_BYTES_MAX {
            return Err(ApiProblem::malformed(format!("`owner` may have at most {} bytes", LockAcquire::OWNER_BYTES_MAX)));
        }
        let (ttl, wait) = (self.lock_ttl(ttl_ms)?, self.lock_wait(wait_ms)?);
        // The fingerprint omits `wait_ms`, because a client that retries on another daemon has less time left to wait.
        let fingerprint = RequestFingerprint::compute(idempotency_key.as_ref(), |hasher| {
            hasher.part(name.as_str().as_bytes());
            hasher.part(owner.as_bytes());
            hasher.part(&ttl_ms.to_le_bytes());
        });
        let deadline = self.deadline() + wait;
        let command = LockAcquire { name: name.clone(), owner: owner.into(), ttl, wait, idempotency_key, fingerprint, deadline };
        let held = within(deadline, self.0.backend.acquire_lock(command), timed_out()).await?;
        Ok(json_response(&held.receipt, &held_json(&name, &held)))
    }

    async fn renew_lock<B: RequestBody>(
        &self,
        name: LockName,
        request: &RoutedRequest,
        body: B,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let RenewBody { lease, ttl_ms, above } = self.lock_body(request, body, RENEW).await?;
        if let Some(above) = above.filter(|above| *above > ABOVE_MAX) {
            return Err(ApiProblem::malformed(format!("`above` is {above}; it must be at most {ABOVE_MAX}")));
        }
        let (ttl, deadline) = (self.lock_ttl(ttl_ms)?, self.deadline());
        let command = LockRenew { name: name.clone(), lease: lease.into(), ttl, above, deadline };
        let held = within(deadline, self.0.backend.renew_lock(command), timed_out()).await?;
        Ok(json_response(&held.receipt, &held_json(&name, &held)))
    }

    async fn release_lock(&self, name: LockName, request: &RoutedRequest) -> Result<Response<ResponseBody>, ApiProblem> {
        let lease = request.query.text("lease")?.filter(|lease| !lease.is_empty());
        let lease = lease.ok_or_else(|| ApiProblem::malformed("to release a lock, pass the lease from its acquisition as `?lease=`"))?;
        let deadline = self.deadline();
        let command = LockRelease { name, lease: lease.into(), deadline };
        let receipt = within(deadline, self.0.backend.release_lock(command), timed_out()).await?;
        Ok(empty(StatusCode::NO_CONTENT, headers_of(&receipt)))
    }

    async fn read_lock(&self, name: LockName) -> Result<Response<ResponseBody>, ApiProblem> {
        let deadline = self.deadline();
        let command = LockRead { name: name.clone(), deadline };
        match within(deadline, self.0.backend.read_lock(command), Refusal::DeadlineBefore).await? {
            LockState::Held(view) => {
                let (owner, token, expires_in_ms) = (&view.owner, view.token, millis(view.expires_in));
                let body = json!({ "name": name, "owner": owner, "token": token, "expires_in_ms": expires_in_ms, "waiting": view.waiting });
                Ok(json_response(&view.receipt, &body))
            }
            LockState::Free(receipt) => {
                let problem = Kind::LockFree.because("the lock is not held");
                Ok(with_problem(&Method::GET, headers_of(&receipt), problem))
            }
        }
    }

    async fn lock_body<B: RequestBody, T: DeserializeOwned>(
        &self,
        request: &RoutedRequest,
        body: B,
        form: &'static str,
    ) -> Result<T, ApiProblem> {
        let headers = &request.parts.headers;
        check_json(headers, "a lock", form)?;
        let upload = upload::whole(headers, body, BODY_BYTES_MAX, &self.0.limits, &self.0.lock_bodies.of(&request.identity)).await;
        let upload = upload.map_err(|problem| match problem.kind {
            Kind::TooLarge => {
                Kind::TooLarge.because(format!("a lock request must look like {form}, and may have at most {BODY_BYTES_MAX} bytes"))
            }
            _ => problem,
        })?;
        json::object(&upload.bytes).map_err(|e| ApiProblem::malformed(format!("invalid body for a lock: {e}; expected {form}")))
    }

    fn lock_ttl(&self, ms: u64) -> Result<Duration, ApiProblem> {
        let (ttl, (min, max)) = (Duration::from_millis(ms), self.0.limits.lock_ttl);
        if (min..=max).contains(&ttl) {
            return Ok(ttl);
        }
        let range = format!("from {} to {} (`locks.ttl_min`, `locks.ttl_max`)", min.as_millis(), max.as_millis());
        Err(ApiProblem::malformed(format!("`ttl_ms` is {ms}; it must be {range}")))
    }

    pub(super) fn lock_wait(&self, ms: u64) -> Result<Duration, ApiProblem> {
        let (wait, max) = (Duration::from_millis(ms), self.0.limits.lock_wait);
        if wait <= max {
            return Ok(wait);
        }
        Err(ApiProblem::malformed(format!("`wait_ms` is {ms}; it must be at most {} (`locks.wait_max`)", max.as_millis())))
    }
}

fn lock_name(tail: &str) -> Result<LockName, ApiProblem> {
    let bytes = decode(tail.as_bytes()).ok_or_else(broken_escape)?;
    let name = std::str::from_utf8(&bytes).ok().and_then(|text| LockName::new(text).ok());
    name.ok_or_else(|| ApiProblem::malformed(format!("a lock's name must be 1 to {} bytes of UTF-8, percent-encoded", Key::BYTES_MAX)))
}

/// The owner of a lock whose request names none.
fn default_owner(identity: &ClientIdentity) -> &str {
    match identity {
        ClientIdentity::Bearer(token, _) => &token.name,
        ClientIdentity::Anyone => "unnamed",
    }
}

fn timed_out() -> Refusal {
    Refusal::OutcomeUnknown { detail: "the daemon did not respond in time".into() }
}

fn held_json(name: &LockName, held: &LockHeld) -> Value {
    let expires_in_ms = millis(held.expires_in);
    json!({ "name": name, "owner": held.owner, "token": held.token, "lease": held.lease, "expires_in_ms": expires_in_ms })
}

fn json_response(receipt: &Receipt, body: &Value) -> Response<ResponseBody> {
    let mut response = json_line(body.to_string());
    headers::put_receipt(response.headers_mut(), receipt);
    response
}

fn headers_of(receipt: &Receipt) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(8);
    headers::put_receipt(&mut headers, receipt);
    headers
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
