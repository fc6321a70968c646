//! What the process around a node does for it.

use std::sync::Arc;

use isochrone_config::OriginSpec;
use isochrone_edge::Reloaded;

use crate::cluster::clock::SteadyClock;
use crate::cluster::emulate::EmulatedNetwork;
use crate::membership::start_over::StartOver;

/// Is told tokens.
pub type TakeTokens = Box<dyn Fn(&[isochrone_config::Token]) + Send + Sync>;

/// Is told the sites that the caching proxy stands before.
pub type TakeOrigins = Box<dyn Fn(&[OriginSpec]) + Send + Sync>;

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
}

/// What the process around a node does for it. [`Hooks::default`] does nothing.
pub struct Hooks {
    /// The effective configuration, with where each value came from.
    pub config: Box<dyn Fn() -> serde_json::Value + Send + Sync>,
    /// Reads the configuration again.
    pub reload: Box<dyn Fn() -> Result<Reloaded, String> + Send + Sync>,
    /// Asks the process to end gracefully.
    pub leave: Box<dyn Fn() + Send + Sync>,
    /// Told the cluster file's tokens, at the start and whenever they may have changed.
    pub tokens: TakeTokens,
    /// Receives the cluster file's origins at the start and after each change of the file, on a thread that may block.
    pub origins: TakeOrigins,
    /// Told that the node's store was retired because it was away for too long (E7), perhaps more than once: the process is to stop it, and to start it
    /// again with an empty store and an empty council, to which [`StartOver::hand_on`] was told the one that is given, or a later
    /// [`crate::Node::succession`].
    pub start_over: Box<dyn Fn(StartOver) + Send + Sync>,
    /// The network beneath the node's sockets, where it is emulated.
    pub emulation: Option<EmulatedNetwork>,
    /// The clock that the node is to keep, where the process reads it too. Without one the node makes its own from [`crate::Environment::wall`].
    pub clock: Option<Arc<SteadyClock>>,
    /// Asked when the node founds a cluster: text to add to the first cluster file.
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
