//! The node file's keys for leaving the cluster and for renewing certificates.

use std::path::PathBuf;

use serde::Deserialize;

use crate::kind::Kind;
use crate::node_keys::{HOUR, span};
use crate::schema::{KeySpec, Section};
use crate::shape::Shape;
use crate::units::Span;

/// `[lifecycle]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LifecycleSettings {
    /// Whether SIGTERM makes the daemon leave for good.
    pub leave_on_stop: bool,
    /// How long SIGTERM waits for that.
    pub leave_timeout: Span,
    /// The seal key's file; `None`: `seal.key` beside the peer key.
    pub seal_key: Option<PathBuf>,
    /// Between two looks at whether the certificate is due.
    pub renew_check: Span,
}

pub(crate) const LIFECYCLE: Section =
    Section { name: "lifecycle", doc: "Leaving the cluster, and renewing the peer certificate.", keys: KEYS };

const KEYS: &[KeySpec] = &[
    KeySpec::new(
        "lifecycle.leave_on_stop",
        Kind::Bool,
        "Whether SIGTERM hands over all data and removes this daemon for good, as `isochrone leave` does. Only for machines that are thrown \
         away: a restart or a reboot sends SIGTERM too. SIGINT still only stops.",
    )
    .default("false"),
    KeySpec::new(
        "lifecycle.leave_timeout",
        span(Span::secs(1), Span::secs(7 * 86_400)),
        "How long SIGTERM waits for that. Then the daemon ends with an error, and goes on leaving at its next start.",
    )
    .default("1h"),
    KeySpec::new(
        "lifecycle.seal_key",
        Kind::Text(Shape::Path),
        "The seal key that `isochrone certs delegate` made. A daemon that has it signs the renewed certificates of all members. Left out: \
         seal.key beside peer.key, if it is there.",
    )
    .example("/etc/isochrone/seal.key"),
    KeySpec::new(
        "lifecycle.renew_check",
        span(Span::secs(1), HOUR),
        "How often the daemon looks whether half of its certificate's life is over, and if so asks the cluster for a new one.",
    )
    .default("1min"),
];
