//! The settings for request handling. An origin sets them for all of its requests, and a rule overrides them for some.

mod backend;
mod overlay;
mod readers;
mod settings;
mod values;

pub(crate) use backend::BACKEND;
pub use backend::BackendSettings;
use overlay::Overlay;
pub use settings::RouteSettings;
pub(crate) use settings::{LEVELS, PATTERNS, ROUTE};
pub use values::{EsiMode, SecretHeaders};

impl RouteSettings {
    /// These settings, overridden by those of a rule.
    #[must_use]
    pub fn overlay(&self, rule: &Self) -> Self {
        let mut settings = self.clone().overlaid(rule.clone());
        // A rule with its own status does not inherit the body of another.
        if rule.respond.is_some() {
            settings.respond_body.clone_from(&rule.respond_body);
        }
        // The origin's health checks do not apply to a rule's own upstreams.
        if rule.backend.upstreams.is_some() {
            settings.backend.health.clone_from(&rule.backend.health);
        }
        settings
    }

    /// Whether they have an `access` other than `"off"`.
    #[must_use]
    pub fn needs_credentials(&self) -> bool {
        self.access.as_ref().is_some_and(|access| access.method.is_some())
    }
}
