//! The routes behind `isochrone acme`.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::Response;
use serde_json::Value;

use super::audit::PendingAudit;
use super::{Admin, json, no_content};
use crate::Refusal;
use crate::body::ResponseBody;
use crate::problem::{ApiProblem, Kind};

/// The certificates that a daemon gets from ACME.
pub trait CertificateOperator: Send + Sync + 'static {
    /// The body of `GET /v1/admin/certificates`. It may block.
    fn report(&self) -> Value;

    /// Orders a new certificate for a name. Returns false if the name has none from ACME.
    fn renew<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool, Refusal>>;
}

impl Admin {
    /// Serves the certificate routes. Only the first call has an effect.
    #[must_use]
    pub fn with_certificates(self, certificates: Arc<dyn CertificateOperator>) -> Self {
        let _ = self.0.certificates.set(certificates);
        self
    }

    fn certificates(&self) -> Result<&Arc<dyn CertificateOperator>, ApiProblem> {
        self.0.certificates.get().ok_or_else(|| Kind::NoSuchThing.because("this daemon manages no certificates"))
    }

    pub(super) async fn certificate_report(&self) -> Result<Response<ResponseBody>, ApiProblem> {
        let certificates = Arc::clone(self.certificates()?);
        tokio::task::spawn_blocking(move || json(&certificates.report()))
            .await
            .map_err(|error| Kind::Internal.because(error.to_string()))?
    }

    /// `POST /v1/admin/certificates/{name}`.
    pub(super) async fn renew_certificate(&self, name: &str, audit: &mut PendingAudit) -> Result<Response<ResponseBody>, ApiProblem> {
        let name = name.to_ascii_lowercase().replace("%2a", "*");
        audit.begin("certificate.renew", Some(name.clone()));
        let is_known = self.certificates()?.renew(&name).await?;
        is_known.then(no_content).ok_or_else(|| Kind::NoSuchThing.because(format!("this daemon gets no certificate for {name} from ACME")))
    }
}
