//! The node's identity, clock and view of the cluster. Every other part depends on this module.

pub(crate) mod certificate;
pub(crate) mod clock;
mod clock_probes;
pub(crate) mod emulate;
pub(crate) mod flushes;
pub(crate) mod followed_traffic;
pub(crate) mod format;
pub(crate) mod forward_targets;
pub(crate) mod home_state;
pub(crate) mod identity;
pub(crate) mod invalidations;
pub(crate) mod key_sample;
pub(crate) mod layout;
pub(crate) mod local;
pub(crate) mod lookups;
pub(crate) mod peers;
pub(crate) mod pieces;
pub(crate) mod policies;
pub(crate) mod relay;
pub(crate) mod residency;
pub(crate) mod sessions;
pub(crate) mod slot_locks;
pub(crate) mod stable_holds;
pub(crate) mod stamp;
pub(crate) mod traffic;
pub(crate) mod view;
pub(crate) mod watermarks;
