//! Callbacks from a node into the process that runs it.

use std::sync::Arc;

use isochrone_command::admin::Reloaded;
use isochrone_config::{ClusterSpec, OriginSpec};

use crate::cluster::clock::SteadyClock;
use crate::cluster::emulate::EmulatedNetwork;
use crate::membership::start_over::StartOver;

/// Receives the cluster file's tokens.
pub type TokensCallback = Box<dyn Fn(&[isochrone_config::Token]) + Send + Sync>;

/// Receives the caching proxy's origins.
pub type OriginsCallback = Box<dyn Fn(&[OriginSpec]) + Send + Sync>;

/// Validates and activates the cluster file's origins. The node calls it on a thread that may block.
pub trait OriginHook: Send + Sync + 'static {
    /// Validates the origins of a file before it is applied. Returns warnings, one per line.
    ///
    /// # Errors
    /// Why the origins cannot be used. The file is rejected.
    fn check(&self, origins: &[OriginSpec]) -> Result<Vec<String>, String>;

    /// Activates the origins of the applied file. Requests that arrive after this returns must see them.
    ///
    /// # Errors
    /// Why this daemon keeps its previous origins. `apply` reports it.
    fn activate(&self, origins: &[OriginSpec]) -> Result<(), String>;

    /// What the node calls in place of [`OriginHook::check`]. Override it to see all settings, in [`ClusterSpec::site_list`].
    ///
    /// # Errors
    /// As [`OriginHook::check`].
    #[allow(deprecated)]
    fn check_sites(&self, spec: &ClusterSpec) -> Result<Vec<String>, String> {
        self.check(spec.origins())
    }

    /// The same for [`OriginHook::activate`].
    ///
    /// # Errors
    /// As [`OriginHook::activate`].
    #[allow(deprecated)]
    fn activate_sites(&self, spec: &ClusterSpec) -> Result<(), String> {
        self.activate(spec.origins())
    }

    /// Whether the node also calls [`Hooks::origins`], for which it has to copy every origin.
    fn needs_origins_callback(&self) -> bool {
        true
    }
}

/// Callbacks from a node into the process that runs it. [`Hooks::default`] does nothing.
pub struct Hooks {
    /// Returns the effective configuration, with the source of each value.
    pub config: Box<dyn Fn() -> serde_json::Value + Send + Sync>,
    /// Reloads the configuration.
    pub reload: Box<dyn Fn() -> Result<Reloaded, String> + Send + Sync>,
    /// Asks the process to shut down gracefully.
    pub leave: Box<dyn Fn() + Send + Sync>,
    /// Receives the cluster file's tokens at the start and whenever they may have changed.
    pub tokens: TokensCallback,
    /// Receives the cluster file's origins at the start and after each change of the file, on a thread that may block.
    pub origins: OriginsCallback,
    /// Called when the node's store was retired because the node was unreachable for too long (E7). It may be called more than once.
    ///
    /// The process must stop the node and restart it with an empty store and an empty council. Before the restart, it must call
    /// [`StartOver::hand_on`] on the new store, using this argument or a later result of [`crate::Node::succession`].
    pub start_over: Box<dyn Fn(StartOver) + Send + Sync>,
    /// The emulated network under the node's sockets, if emulation is enabled.
    pub emulation: Option<EmulatedNetwork>,
    /// The node's clock, if the process shares it. Otherwise the node creates one from [`crate::Environment::wall`].
    pub clock: Option<Arc<SteadyClock>>,
    /// Called when the node bootstraps a cluster. Returns text to append to the first cluster file.
    pub founding: Box<dyn Fn() -> std::io::Result<String> + Send + Sync>,
}

impl Default for Hooks {
    fn default() -> Self {
        Self {
            config: Box::new(|| serde_json::Value::Null),
            reload: Box::new(|| Ok(Reloaded::default())),
            leave: Box::new(|| {}),
            tokens: Box::new(|_| {}),
            origins: Box::new(|_| {}),
            start_over: Box::new(|_| {}),
            emulation: None,
            clock: None,
            founding: Box::new(|| Ok(String::new())),
        }
    }
}
