//! The certificates of the API and admin listeners: reloading their files, and renewing the one that `isochrone join` got (M15).
//!
//! The daemon cannot write to its settings, so a renewed certificate is stored in the data directory, and takes the place of the files.
//! It keeps its key, which join tokens pin.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use isochrone_config::{NodeSettings, TlsFiles};
use isochrone_council::run_long;
use isochrone_edge::Tls;
use isochrone_gossip::certs::{names_issued_by_cluster, validity, write_secret};
use isochrone_node::{Node, WallClock};
use isochrone_tls::ClusterTls;
use rustls::pki_types::CertificateDer;
use rustls::server::ParsedCertificate;
use tokio::time::sleep;

/// The chain and its key.
const RENEWED_FILE: &str = "renewed-https.pem";
/// How often the files are checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const READY_POLL: Duration = Duration::from_millis(500);
/// A longer certificate from the cluster was issued before cluster format 8, and lasts as long as the CA.
const RENEWED_SECONDS_MAX: i64 = 30 * 86_400;
pub(super) const CERTIFICATE_EXPIRY: &str = "isochrone_http_certificate_expiry_timestamp_seconds";

/// A listener's certificate.
pub(super) struct ApiCertificate {
    pub(super) tls: Arc<Tls>,
    configured: TlsFiles,
    data_dir: PathBuf,
}

/// The names and the validity of a certificate that the cluster renews.
fn renewable(file: &Path) -> Option<(Vec<String>, (i64, i64))> {
    renewable_pem(&std::fs::read(file).ok()?)
}

fn renewable_pem(pem: &[u8]) -> Option<(Vec<String>, (i64, i64))> {
    let validity = validity(pem).filter(|(begins, ends)| ends - begins <= RENEWED_SECONDS_MAX)?;
    Some((names_issued_by_cluster(pem)?, validity))
}

/// Returns a certificate's public key as DER, if the cluster renews that certificate.
pub fn renewed_public_key(certificate: &[u8]) -> Option<Vec<u8>> {
    renewable_pem(format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", STANDARD.encode(certificate)).as_bytes())?;
    Some(ParsedCertificate::try_from(&CertificateDer::from(certificate)).ok()?.subject_public_key_info().to_vec())
}

/// Returns the configured files, unless the data directory has a later certificate for the same names.
pub(crate) fn active_files(configured: &TlsFiles, data_dir: &Path) -> TlsFiles {
    let file = data_dir.join(RENEWED_FILE);
    let is_superseded = renewable(&configured.cert)
        .is_some_and(|(names, (begins, _))| renewable(&file).is_some_and(|(renewed, (later, _))| renewed == names && later >= begins));
    if is_superseded { TlsFiles { cert: file.clone(), key: file } } else { configured.clone() }
}

impl ApiCertificate {
    pub(super) fn load(configured: &TlsFiles, data_dir: &Path, cluster: &Arc<ClusterTls>) -> anyhow::Result<Arc<Self>> {
        let TlsFiles { cert, key } = active_files(configured, data_dir);
        let tls = Tls::load_in_cluster(cert, key, Some(Arc::clone(cluster))).context("tls")?;
        Ok(Arc::new(Self { tls: Arc::new(tls), configured: configured.clone(), data_dir: data_dir.to_owned() }))
    }

    /// Uses the files if they have changed, and exports their expiry. An invalid one is logged once, and the active one stays in use.
    pub(super) fn follow(&self) {
        let TlsFiles { cert, key } = active_files(&self.configured, &self.data_dir);
        if let Some((_, not_after)) = std::fs::read(&cert).ok().and_then(|pem| validity(&pem)) {
            metrics::gauge!(CERTIFICATE_EXPIRY, "file" => self.configured.cert.display().to_string()).set(not_after as f64);
        }
        match self.tls.follow_files(cert, key) {
            Ok(true) => tracing::info!("a listener's certificate was reloaded"),
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "cannot load a listener's new certificate; the old one stays in use"),
        }
    }

    /// Renews it after a quarter of its lifetime, which leaves three weeks for retries. The first one is due at once.
    async fn renew_if_due(&self, node: &Node, now_seconds: i64) -> anyhow::Result<()> {
        let Some((names, (begins, ends))) = renewable(&active_files(&self.configured, &self.data_dir).cert) else { return Ok(()) };
        if now_seconds < begins + (ends - begins) / 4 {
            return Ok(());
        }
        let read = |path: &Path| std::fs::read(path).with_context(|| format!("cannot read {}", path.display()));
        let key = read(&self.configured.key)?;
        let configured = isochrone_pem::certificates(&read(&self.configured.cert)?)?;
        let public_key = renewed_public_key(&configured[0]).context("the certificate has been replaced")?;
        let chain = node.renew_https(&names, &public_key).await?;
        let file = self.data_dir.join(RENEWED_FILE);
        run_long(|| write_secret(&file, &[&chain[..], &key].concat())).with_context(|| format!("cannot write {}", file.display()))?;
        tracing::info!(?names, "the HTTPS certificate was renewed");
        Ok(())
    }
}

/// Runs forever.
pub(super) async fn watch_certificates(certificates: Vec<Arc<ApiCertificate>>) {
    loop {
        certificates.iter().for_each(|certificate| certificate.follow());
        sleep(CHECK_INTERVAL).await;
    }
}

/// Runs forever. Both listeners usually share one certificate, and there is one renewed file, so it renews only the first that it can.
pub(super) async fn keep_renewed(certificates: Vec<Arc<ApiCertificate>>, node: Node, settings: NodeSettings, wall: WallClock) {
    while !node.is_ready() {
        sleep(READY_POLL).await;
    }
    let mut last_error = String::new();
    loop {
        if let Some(certificate) = certificates.iter().find(|certificate| renewable(&certificate.configured.cert).is_some()) {
            let error = certificate.renew_if_due(&node, (wall().millis() / 1000).cast_signed()).await.err();
            let error = error.map(|error| format!("{error:#}")).unwrap_or_default();
            if !error.is_empty() && error != last_error {
                tracing::warn!(error, "failed to renew the HTTPS certificate; retrying");
            }
            last_error = error;
            certificates.iter().for_each(|certificate| certificate.follow());
        }
        sleep(settings.lifecycle.renew_check.duration()).await;
    }
}
