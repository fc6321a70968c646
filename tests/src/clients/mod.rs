//! Simulated clients and their request code. Some stay with one daemon, and others move between daemons.

pub mod bank;
pub mod calls;
pub mod leased;
pub mod local;
pub mod real;
pub mod request_queue;
pub mod roaming;
pub mod script;
pub mod strong;
pub mod typed_calls;
pub mod unique_keys;
pub mod watching;
