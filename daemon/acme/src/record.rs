//! What the cluster stores about a name and about a CA, and when each needs attention. Times are seconds since 1970.
//!
//! Records are JSON. Fields may only be added, with a default.

use std::collections::BTreeMap;
use std::time::Duration;

use isochrone_config::AcmeSpec;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::seal::Sealed;

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
/// The waits after consecutive failures of one name. Five attempts fall into the first hour, which is Let's Encrypt's limit.
const NAME_BACKOFF: [i64; 6] = [10, 60, 300, 1200, HOUR, 3 * HOUR];
/// The same for a CA that is down or refuses: nine attempts in the first hour, and two in each later one.
const CA_BACKOFF: [i64; 9] = [10, 20, 40, 80, 160, 320, 640, 1280, 1800];
/// The longest `Retry-After` that is obeyed.
const RETRY_AFTER_MAX: i64 = 7 * DAY;
const REASON_CHARS_MAX: usize = 600;
/// How long a record outlives its certificate, or its last change.
const RECORD_GRACE: i64 = 30 * DAY;

/// Everything about one name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NameRecord {
    pub(crate) name: String,
    pub(crate) issued: Option<Issued>,
    pub(crate) order: Option<PendingOrder>,
    pub(crate) failure: Option<Failure>,
    /// By directory URL: until when that CA's rate limit refuses this name.
    pub(crate) limited_until: BTreeMap<String, i64>,
    /// Whether an operator has requested a renewal.
    pub(crate) is_forced: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Issued {
    /// In PEM format.
    pub(crate) chain: String,
    pub(crate) key: Sealed,
    pub(crate) directory: String,
    pub(crate) issued_at: i64,
    pub(crate) not_before: i64,
    pub(crate) not_after: i64,
    pub(crate) renew_at: i64,
    /// The renewal window that the CA suggested last (RFC 9773).
    pub(crate) window: Option<(i64, i64)>,
    /// When to fetch the window again. `None` if the CA has no such service.
    pub(crate) window_check_at: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingOrder {
    pub(crate) directory: String,
    pub(crate) url: String,
    /// The certificate's key. It is stored before the order is finalized.
    pub(crate) key: Sealed,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Failure {
    /// Consecutive failures.
    pub(crate) count: usize,
    pub(crate) retry_at: i64,
    pub(crate) reason: String,
    /// The [`fingerprint`] of the settings that failed. Other settings are tried at once.
    pub(crate) settings: u64,
}

/// Everything about one CA.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CaRecord {
    /// The account's URL and key.
    pub(crate) account: Option<Sealed>,
    /// The id of the external key to which the account was bound. `None` if there is none, or it is unknown.
    pub(crate) binding: Option<String>,
    pub(crate) failure: Option<Failure>,
}

/// A hash of the settings that can make an order fail.
pub(crate) fn fingerprint(spec: &AcmeSpec) -> u64 {
    let keys = spec.cas.iter().filter_map(|ca| ca.eab.as_ref()).chain(spec.dns.iter().filter_map(|dns| dns.tsig.as_ref()));
    let secrets: Vec<_> = keys.map(|(_, secret)| secret.expose()).collect();
    xxh3_64(format!("{:?}", (&spec.cas, &spec.email, &spec.challenges, &spec.dns, secrets)).as_bytes())
}

impl Failure {
    /// The next failure of a name.
    pub(crate) fn of_name(last: Option<&Self>, reason: &str, settings: u64, now: i64) -> Self {
        Self::next(last, &NAME_BACKOFF, reason, settings, now)
    }

    /// The next failure of a CA.
    pub(crate) fn of_ca(last: Option<&Self>, reason: &str, settings: u64, now: i64) -> Self {
        Self::next(last, &CA_BACKOFF, reason, settings, now)
    }

    fn next(last: Option<&Self>, backoff: &[i64], reason: &str, settings: u64, now: i64) -> Self {
        let before = last.filter(|last| last.settings == settings).map_or(0, |last| last.count);
        Self { count: before + 1, retry_at: now + backoff[before.min(backoff.len() - 1)], reason: printable(reason), settings }
    }
}

/// A CA's or a program's text, made safe for logs and terminals.
pub(crate) fn printable(text: &str) -> String {
    text.trim().chars().take(REASON_CHARS_MAX).map(|character| if character.is_control() { ' ' } else { character }).collect()
}

/// The time that a `Retry-After` of that many seconds stands for.
pub(crate) fn retry_time(now: i64, retry_after: Option<i64>) -> i64 {
    now + retry_after.unwrap_or(0).clamp(0, RETRY_AFTER_MAX)
}

impl Issued {
    /// Sets the renewal time: within the CA's window, or else when a third of the lifetime is left. `fraction` is random, from 0 to 1.
    pub(crate) fn plan_renewal(&mut self, fraction: f64) {
        let lifetime = self.not_after - self.not_before;
        let in_window = |(start, end): (i64, i64)| start + (end.saturating_sub(start) as f64 * fraction) as i64;
        let wanted = self.window.map_or(self.not_after - lifetime / 3, in_window).min(self.not_after - lifetime / 10);
        // Otherwise a CA whose certificates are due at once would get orders without a pause.
        self.renew_at = wanted.max(self.issued_at + HOUR.min((self.not_after - self.issued_at) / 2));
    }
}

impl NameRecord {
    pub(crate) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// The last failure with these settings.
    pub(crate) fn failure(&self, settings: u64) -> Option<&Failure> {
        self.failure.as_ref().filter(|failure| failure.settings == settings)
    }

    /// When to order a certificate, back-off aside. One from a CA that is no longer configured, such as a staging CA, is replaced at once.
    pub(crate) fn order_at(&self, spec: &AcmeSpec) -> i64 {
        let usable = self.issued.as_ref().filter(|issued| spec.cas.iter().any(|ca| ca.directory == issued.directory));
        usable.filter(|_| !self.is_forced && self.order.is_none()).map_or(0, |issued| issued.renew_at)
    }

    /// When a daemon has to call the CA.
    pub(crate) fn due_at(&self, spec: &AcmeSpec, settings: u64) -> i64 {
        let window_check_at = self.issued.as_ref().and_then(|issued| issued.window_check_at).unwrap_or(i64::MAX);
        self.order_at(spec).min(window_check_at).max(self.failure(settings).map_or(0, |failure| failure.retry_at))
    }

    /// How long the store keeps the record. That of a name that is no longer used thus disappears by itself.
    pub(crate) fn ttl(&self, now: i64) -> Duration {
        Duration::from_secs((self.issued.as_ref().map_or(0, |issued| issued.not_after - now).max(0) + RECORD_GRACE).unsigned_abs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PINNED: &str = concat!(
        r#"{"name":"a.test","issued":{"chain":"PEM","key":{"key_id":"01","data":"AA=="},"directory":"https://ca","issued_at":0,"#,
        r#""not_before":0,"not_after":900000,"renew_at":1,"window":[1,2],"window_check_at":3},"#,
        r#""order":{"directory":"https://ca","url":"https://ca/1","key":{"key_id":"01","data":"AA=="}},"#,
        r#""failure":{"count":1,"retry_at":2,"reason":"why","settings":3},"limited_until":{"https://ca":4},"is_forced":true}"#
    );

    #[test]
    fn the_stored_form_is_pinned() {
        assert_eq!(serde_json::to_string(&serde_json::from_str::<NameRecord>(PINNED).expect("a record")).expect("JSON"), PINNED);
    }

    #[test]
    fn a_renewal_is_neither_right_after_issuance_nor_right_before_expiry() {
        let mut issued = serde_json::from_str::<NameRecord>(PINNED).expect("a record").issued.expect("a certificate");
        for (window, expected) in
            [(None, 600_000), (Some((100_000, 200_000)), 125_000), (Some((-9, -5)), HOUR), (Some((950_000, 990_000)), 810_000)]
        {
            issued.window = window;
            issued.plan_renewal(0.25);
            assert_eq!(issued.renew_at, expected, "{window:?}");
        }
    }
}
