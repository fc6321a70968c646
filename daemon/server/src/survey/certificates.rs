//! Expiry dates of the certificates in a daemon's settings.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use isochrone_config::NodeSettings;
use isochrone_edge::{HealthLevel, HealthSummary};
use isochrone_ident::WallMicros;
use isochrone_tls::CertificateStore;

use super::messages::CertificateDates;
use crate::process::api_certificates::active_files;

/// The maximum number of certificates in a report. Those that expire first are kept.
pub(super) const REPORTED_MAX: usize = 20;
const NOTICE_SECONDS_MAX: i64 = 30 * 86_400;
/// The end of the year 9999, the last date that can be formatted.
const DATE_MAX: i64 = 253_402_300_799;

impl CertificateDates {
    /// Sets `due` to when a sixth of the lifetime is left, but at most 30 days before expiry. Renewal normally happens at a third.
    pub(super) fn new(name: String, (not_before, not_after): (i64, i64)) -> Self {
        Self { name, due: not_after - ((not_after - not_before) / 6).min(NOTICE_SECONDS_MAX), ends: not_after }
    }

    /// When it expires, as text.
    pub fn expiry_date(&self) -> String {
        httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(self.ends.clamp(0, DATE_MAX).unsigned_abs()))
    }

    /// A warning if renewal is overdue at `now`, or an error if the certificate has expired.
    pub fn concern(&self, now: WallMicros) -> Option<HealthSummary> {
        let now = (now.millis() / 1000).cast_signed();
        let (level, verb) = if now >= self.ends { (HealthLevel::Bad, "expired") } else { (HealthLevel::Warn, "expires") };
        (now >= self.due)
            .then(|| HealthSummary { level, sentence: format!("the certificate in {} {verb} on {}", self.name, self.expiry_date()) })
    }
}

/// The dates of the first certificate in each file. Unreadable files are skipped, because the code that loads them logs the error.
pub(super) fn in_files(settings: &NodeSettings, proxy: Option<&Arc<CertificateStore>>) -> Vec<CertificateDates> {
    let mut files: Vec<(&str, PathBuf)> = Vec::new();
    files.extend(settings.peer.identity().map(|files| ("peer.ca", files.ca)));
    for (setting, configured) in [("http.tls", &settings.http.tls), ("admin.tls", &settings.admin.tls)] {
        files.extend(configured.as_ref().map(|configured| (setting, active_files(configured, &settings.node.data_dir).cert)));
    }
    let dates_of = |setting: &str, path: &Path, validity| {
        Some(CertificateDates::new(format!("{setting} ({})", path.file_name()?.to_string_lossy().escape_debug()), validity))
    };
    let read = |(setting, path): (&str, PathBuf)| dates_of(setting, &path, isochrone_gossip::certs::validity(&std::fs::read(&path).ok()?)?);
    let loaded = proxy.into_iter().flat_map(|store| store.in_files());
    let loaded = loaded.filter_map(|(path, certificate)| dates_of("proxy.tls", &path, (certificate.not_before, certificate.not_after)));
    let mut dates: Vec<CertificateDates> = files.into_iter().filter_map(read).chain(loaded).collect();
    dates.sort_by_key(|dates| dates.ends);
    dates.truncate(REPORTED_MAX);
    dates
}
