//! A model of an ACME CA. It does not check signatures; the tests against Pebble do.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{Request, Response};
use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer, KeyPair};
use serde_json::{Value, json};

pub(super) const DAY: i64 = 86_400;
pub(super) const LIFETIME: i64 = 45 * DAY;

pub(super) struct ModelOrder {
    /// The payload of its request.
    pub(super) request: Value,
    pub(super) status: &'static str,
    /// When its certificate was issued, and the chain.
    pub(super) issued: Option<(i64, String)>,
}

/// Whether a challenge's response is served, given its type, the name and the token.
pub(super) type Validator<'a> = &'a dyn Fn(&str, &str, &str) -> bool;

pub(super) struct ModelCa {
    url: &'static str,
    issuer: Issuer<'static, KeyPair>,
    /// The payloads of the requests for accounts.
    pub(super) accounts: Vec<Value>,
    pub(super) orders: Vec<ModelOrder>,
    pub(super) requests: usize,
    /// The status and problem type for all requests whose path starts with the last value.
    pub(super) refusal: Option<(u16, &'static str, &'static str)>,
    pub(super) retry_after: Option<i64>,
    /// Its renewal window, in seconds after the last issuance. `None` if it has no such service.
    pub(super) window: Option<(i64, i64)>,
    /// Names whose DNS points to another server.
    pub(super) elsewhere: BTreeSet<&'static str>,
    /// Like `refusal`, by the end of a name.
    pub(super) name_refusals: BTreeMap<&'static str, (u16, &'static str, &'static str)>,
    /// The accounts with numbers up to this one are deactivated.
    pub(super) deactivated_through: usize,
    /// Whether the orders of names that begin with `slow` stay pending.
    pub(super) has_slow_orders: bool,
}

fn rfc3339(seconds: i64) -> String {
    let time = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds.unsigned_abs());
    format!("{}T{:02}:{:02}:{:02}Z", time.date(), time.hour(), time.minute(), time.second())
}

fn decode(text: &Value) -> Vec<u8> {
    URL_SAFE_NO_PAD.decode(text.as_str().unwrap_or_default()).expect("base64url")
}

fn problem(kind: &str) -> Value {
    json!({ "type": format!("urn:ietf:params:acme:error:{kind}"), "detail": "the model says no" })
}

impl ModelCa {
    pub(super) fn new(url: &'static str) -> Self {
        let issuer = Issuer::new(CertificateParams::default(), KeyPair::generate().expect("a key"));
        let (accounts, orders, elsewhere) = Default::default();
        Self {
            url,
            issuer,
            accounts,
            orders,
            requests: 0,
            refusal: None,
            retry_after: None,
            window: None,
            elsewhere,
            name_refusals: BTreeMap::new(),
            deactivated_through: 0,
            has_slow_orders: false,
        }
    }

    /// When it issued each certificate.
    pub(super) fn issued_at(&self) -> Vec<i64> {
        self.orders.iter().filter_map(|order| Some(order.issued.as_ref()?.0)).collect()
    }

    pub(super) fn respond(&mut self, request: &Request<Bytes>, now: i64, is_served: Validator<'_>) -> Response<Bytes> {
        self.requests += 1;
        let (path, mut response) = (request.uri().path(), Response::builder().header("replay-nonce", format!("n{}", self.requests)));
        let jws: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        let payload: Value = serde_json::from_slice(&decode(&jws["payload"])).unwrap_or_default();
        let parts: Vec<_> = path.split('/').skip(1).collect();
        let id = parts.get(1).and_then(|id| id.parse().ok()).unwrap_or(self.orders.len());
        if let Some((status, kind, _)) = self.refusal_for(path, &jws, self.orders.get(id).map_or(&payload, |order| &order.request)) {
            response = self.retry_after.iter().fold(response, |response, seconds| response.header("retry-after", *seconds));
            let response = response.status(status).header("content-type", "application/problem+json");
            return response.body(problem(kind).to_string().into()).expect("a response");
        }
        let body = match parts[0] {
            "directory" => self.directory(),
            "nonce" => Value::Null,
            "new-account" => {
                self.accounts.push(payload);
                response = response.header("location", format!("{}/account/{}", self.url, self.accounts.len()));
                json!({ "status": "valid" })
            }
            "new-order" => {
                self.orders.push(ModelOrder { request: payload, status: "pending", issued: None });
                response = response.header("location", format!("{}/order/{id}", self.url));
                self.order(id)
            }
            "account" => json!({ "status": "valid" }),
            "order" => self.order(id),
            "authorization" => self.authorization(id),
            "challenge" => {
                let name = self.orders[id].request["identifiers"][0]["value"].as_str().expect("a name");
                let is_valid = !self.elsewhere.contains(name) && is_served(parts[2], name, &format!("token{id}"));
                let accepted = self.challenge(id, parts[2]);
                if !(self.has_slow_orders && name.starts_with("slow")) {
                    self.orders[id].status = if is_valid { "ready" } else { "invalid" };
                }
                accepted
            }
            "finalize" => self.finalize(id, &payload, now),
            "certificate" => return response.body(self.orders[id].issued.clone().expect("issued").1.into()).expect("a response"),
            _ => {
                let ((start, end), issued) = (self.window.expect("advertised"), *self.issued_at().last().expect("issued"));
                response = response.header("retry-after", 6 * 3600);
                json!({ "suggestedWindow": { "start": rfc3339(issued + start), "end": rfc3339(issued + end) } })
            }
        };
        response.body(body.to_string().into()).expect("a response")
    }

    fn refusal_for(&self, path: &str, jws: &Value, order: &Value) -> Option<(u16, &'static str, &'static str)> {
        let header: Value = serde_json::from_slice(&decode(&jws["protected"])).unwrap_or_default();
        let account = header["kid"].as_str().and_then(|url| url.rsplit('/').next()?.parse::<usize>().ok());
        if account.is_some_and(|number| number <= self.deactivated_through) {
            return Some((401, "unauthorized", ""));
        }
        let name = order["identifiers"][0]["value"].as_str().unwrap_or_default();
        let of_name = self.name_refusals.iter().filter(|(end, _)| name.ends_with(**end)).map(|(_, refusal)| *refusal);
        self.refusal.into_iter().chain(of_name).find(|(.., prefix)| path.starts_with(prefix))
    }

    fn directory(&self) -> Value {
        let url = |path: &str| format!("{}/{path}", self.url);
        json!({
            "newNonce": url("nonce"), "newAccount": url("new-account"), "newOrder": url("new-order"),
            "renewalInfo": self.window.map(|_| url("window")), "meta": { "profiles": { "short": "six days" } },
        })
    }

    fn order(&self, id: usize) -> Value {
        let (order, url) = (&self.orders[id], |kind: &str| format!("{}/{kind}/{id}", self.url));
        json!({
            "status": order.status, "authorizations": [url("authorization")], "finalize": url("finalize"),
            "certificate": order.issued.as_ref().map(|_| url("certificate")), "replaces": order.request["replaces"],
        })
    }

    fn validation_status(&self, id: usize) -> &'static str {
        Some(self.orders[id].status).filter(|status| matches!(*status, "pending" | "invalid")).unwrap_or("valid")
    }

    fn authorization(&self, id: usize) -> Value {
        let challenges = ["http-01", "tls-alpn-01"].map(|kind| self.challenge(id, kind));
        json!({ "identifier": self.orders[id].request["identifiers"][0], "status": self.validation_status(id), "challenges": challenges })
    }

    fn challenge(&self, id: usize, kind: &str) -> Value {
        let (status, url) = (self.validation_status(id), format!("{}/challenge/{id}/{kind}", self.url));
        json!({ "type": kind, "url": url, "token": format!("token{id}"), "status": status, "error": (status == "invalid").then(|| problem("connection")) })
    }

    fn finalize(&mut self, id: usize, payload: &Value, now: i64) -> Value {
        if self.orders[id].status == "ready" {
            let mut request = CertificateSigningRequestParams::from_der(&decode(&payload["csr"]).into()).expect("a CSR");
            request.params.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now.unsigned_abs());
            request.params.not_after = request.params.not_before + Duration::from_secs(LIFETIME.unsigned_abs());
            request.params.use_authority_key_identifier_extension = true;
            (self.orders[id].status, self.orders[id].issued) =
                ("valid", Some((now, request.signed_by(&self.issuer).expect("signed").pem())));
        }
        self.order(id)
    }
}
