//! The settings for request handling. An origin sets them for all of its requests, and a rule overrides them for some.

mod overlay;
mod readers;
mod settings;
mod values;

use overlay::Overlay;
pub use settings::RouteSettings;
pub(crate) use settings::{LEVELS, PATTERNS, RANGES, ROUTE};
pub use values::{BackendSettings, EsiMode, SecretHeaders};

impl RouteSettings {
    /// These settings, overridden by those of a rule.
    #[must_use]
    pub fn overlay(&self, rule: &Self) -> Self {
        let mut settings = self.clone().overlaid(rule.clone());
        // A rule with its own status does not inherit the body of another.
        if rule.respond.is_some() {
            settings.respond_body.clone_from(&rule.respond_body);
        }
        settings
    }

    /// Whether they have an `access` other than `"off"`.
    #[must_use]
    pub fn needs_credentials(&self) -> bool {
        self.access.as_ref().is_some_and(|access| access.method.is_some())
    }
}
