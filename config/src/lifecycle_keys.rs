//! The node file's keys for leaving the cluster and for renewing certificates.

use std::path::PathBuf;

use serde::Deserialize;

use crate::key_spec::{HOUR, KeySpec, Kind, span};
use crate::schema::Section;
use crate::shape::Shape;
use crate::units::Span;

/// `[lifecycle]`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LifecycleSettings {
    /// Whether SIGTERM makes the daemon leave the cluster permanently.
    pub leave_on_stop: bool,
    /// How long the daemon waits for the leave to finish after SIGTERM.
    pub leave_timeout: Span,
    /// The path of the seal key. `None` means `seal.key` next to the peer key.
    pub seal_key: Option<PathBuf>,
    /// The interval between checks for whether the certificate needs renewal.
    pub renew_check: Span,
}

pub(crate) const LIFECYCLE: Section =
    Section { name: "lifecycle", doc: "Leaving the cluster, and renewing the peer certificate.", keys: KEYS };

const KEYS: &[KeySpec] = &[
    KeySpec::new(
        "lifecycle.leave_on_stop",
        Kind::Bool,
        "Whether SIGTERM hands over all data and removes this daemon from the cluster permanently, like `isochrone leave`. Use it only on \
         disposable machines, because a reboot also sends SIGTERM. SIGINT always just stops the daemon.",
    )
    .default("false"),
    KeySpec::new(
        "lifecycle.leave_timeout",
        span(Span::secs(1), Span::secs(7 * 86_400)),
        "With lifecycle.leave_on_stop, how long the daemon waits for the leave to finish after SIGTERM. It then exits with an error, and \
         resumes leaving at its next start.",
    )
    .default("1h"),
    KeySpec::new(
        "lifecycle.seal_key",
        Kind::Text(Shape::Path),
        "The seal key created by `isochrone certs delegate`. A daemon that has it signs renewed certificates for all members. Defaults to \
         seal.key in the directory of peer.key, if that file exists.",
    )
    .example("/etc/isochrone/seal.key"),
    KeySpec::new(
        "lifecycle.renew_check",
        span(Span::secs(1), HOUR),
        "How often the daemon checks whether half of its certificate's lifetime has passed. If it has, the daemon requests a new \
         certificate from the cluster.",
    )
    .default("1min"),
];
