//! The certificate store of all TLS listeners, and their session tickets.
//!
//! ```text
//!   PEM files ────────────────────────> CertificateStore ──by SNI──> rustls
//!   ACME: certificates, challenges ──> ClusterTls ──┘ └── one for each listener
//!   other daemons: ticket keys ────────┘ └── one for each daemon
//! ```

mod certificate;
mod client_ca;
mod cluster;
mod files;
mod store;
mod subject;
mod tickets;

pub use certificate::{Certificate, CertificateError};
pub use client_ca::{ClientCa, ClientCertificate};
pub use cluster::{ACME_ALPN, ClusterTls, OnDemand};
pub use files::{CertificateSource, TlsError, Written, read_pair, written_at};
pub use store::{CertificateStore, UnknownName, map_in_parallel};
pub use tickets::{TicketKey, TicketKeys};

fn config_builder() -> rustls::ConfigBuilder<rustls::ServerConfig, rustls::WantsVerifier> {
    rustls::ServerConfig::builder_with_provider(isochrone_crypto::provider())
        .with_safe_default_protocol_versions()
        .expect("ring has suites for both versions")
}
