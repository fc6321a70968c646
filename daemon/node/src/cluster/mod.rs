//! This node and its cluster: what every other part stands on.

pub(crate) mod certificate;
pub(crate) mod clock;
pub(crate) mod identity;
pub(crate) mod traffic;
pub(crate) mod view;
