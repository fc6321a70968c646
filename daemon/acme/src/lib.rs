//! Orders and renews the cluster's certificates with ACME (RFC 8555). Rules A1 to A6 in `docs/rules.md` say what it guarantees.
//!
//! ```text
//!   service   a name is due ──> read its record ──> install the certificate, and keep a copy on disk
//!                                   └─ still due ──> renewal: lock ──> order ──> fenced write ──> notify the other daemons
//!   order     new order ──> challenge: publish at every daemon, or in DNS ──> validate ──> finalize ──> certificate
//! ```
//!
//! Each name has one record in the cluster's strong store, with its certificate, its order in progress and its last failure. Any daemon
//! can therefore continue where another one stopped. Private keys are sealed before they are written.
//!
//! The clock, the store, the disk and the network come from [`AcmeParts`], so a cluster and its CA can run in virtual time.

mod account;
mod challenge;
mod dns;
mod environment;
mod error;
mod messages;
mod order;
mod record;
mod renewal;
mod schedule;
mod seal;
mod service;
mod status;
#[cfg(test)]
mod tests;
mod transport;

pub use environment::{AcmeParts, Cluster, Disk, Http, Lease, StoreError, Versioned};
pub use service::AcmeService;
pub use status::{CertificateState, CertificateStatus};

/// Describes this crate's metrics to the installed recorder.
pub fn describe() {
    metrics::describe_counter!("isochrone_acme_orders_total", "Attempts by this daemon to get a certificate, by result: issued or failed");
    metrics::describe_counter!("isochrone_acme_requests_total", "HTTP requests from this daemon to ACME CAs");
}
