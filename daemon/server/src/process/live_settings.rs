//! The settings that a reload can change.

use std::sync::{Arc, Mutex};

use isochrone_config::{Loaded, TlsFiles};
use isochrone_edge::{Reloaded, Tls};
use isochrone_ident::lock;
use isochrone_node::{EmulatedNetwork, Environment, SteadyClock};
use tracing_subscriber::EnvFilter;

use super::api_certificates::ApiCertificate;
use super::services::ClusterFileHook;
use super::tokens::DaemonTokens;
use super::{Process, settings};
use crate::sites::ProxiedSites;

/// The active settings, and the components that a reload updates.
pub(super) struct LiveSettings {
    pub(super) loaded: Mutex<Loaded>,
    process: Arc<Process>,
    pub(super) tokens: Arc<DaemonTokens>,
    pub(super) emulation: Option<EmulatedNetwork>,
    pub(super) http_tls: Option<Arc<Tls>>,
    pub(super) admin_tls: Option<Arc<Tls>>,
    pub(super) certificates: Vec<Arc<ApiCertificate>>,
    pub(super) sites: Option<Arc<ProxiedSites>>,
    pub(super) file_hook: Arc<ClusterFileHook>,
    pub(super) clock: Arc<SteadyClock>,
}

impl LiveSettings {
    pub(super) fn new(
        loaded: Loaded,
        process: Arc<Process>,
        sites: Option<Arc<ProxiedSites>>,
        has_predecessor: bool,
        environment: &Environment,
        emulation: Option<EmulatedNetwork>,
        clock: Arc<SteadyClock>,
    ) -> anyhow::Result<Arc<Self>> {
        let settings = &loaded.settings;
        let tokens = DaemonTokens::load(settings)?;
        let file_hook = ClusterFileHook::new(settings, environment, sites.clone(), &tokens.auth, has_predecessor);
        let load = |files: &TlsFiles| ApiCertificate::load(files, &settings.node.data_dir, &file_hook.tls);
        let http = settings.http.tls.as_ref().map(load).transpose()?;
        let admin = settings.admin.tls.as_ref().map(load).transpose()?;
        Ok(Arc::new(Self {
            http_tls: http.as_ref().map(|certificate| Arc::clone(&certificate.tls)),
            admin_tls: admin.as_ref().map(|certificate| Arc::clone(&certificate.tls)),
            certificates: http.into_iter().chain(admin).collect(),
            loaded: Mutex::new(loaded),
            process,
            tokens,
            emulation,
            sites,
            file_hook,
            clock,
        }))
    }

    pub(super) fn reload(&self) -> Result<Reloaded, String> {
        let new = (self.process.load_again)().map_err(|problems| problems.to_string())?;
        for certificate in &self.certificates {
            certificate.follow();
            certificate.tls.reload().map_err(|e| e.to_string())?;
        }
        let diff = isochrone_config::reload_diff(&lock(&self.loaded), &new);
        let filter = EnvFilter::try_new(&new.settings.log.filter).map_err(|e| format!("log.filter: {e}"))?;
        self.process.filter.reload(filter).map_err(|e| e.to_string())?;
        if let Some(network) = &self.emulation
            && diff.live.iter().any(|change| change.key == "emulation.links")
        {
            network.lay(settings::links(&new.settings));
        }
        self.tokens.set_of_machine(&new.settings.auth.token);
        *lock(&self.loaded) = new;
        let keys = |changes: &[isochrone_config::KeyChange]| changes.iter().map(|c| c.key.to_owned()).collect();
        Ok(Reloaded { changed: keys(&diff.live), restart_needed: keys(&diff.restart) })
    }
}
