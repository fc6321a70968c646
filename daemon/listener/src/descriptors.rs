//! Reserves the process's last file descriptors for health checks, the store and reloads, so that clients cannot use them up.
//!
//! A new descriptor gets the lowest free number (POSIX, section 2.14), so all numbers below it are in use.

use std::os::fd::AsRawFd;

use rustix::process::{Resource, getrlimit};

/// The size of the reserve, or a quarter of the limit if that is less.
const RESERVE_MAX: u64 = 256;

/// What the remaining descriptors allow for a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DescriptorsLeft {
    /// Serve it.
    ToServe,
    /// Send it a rejection.
    ToRefuse,
    /// Close it immediately.
    None,
}

/// The process's limit on open files, or `None` if it is unlimited.
pub(crate) fn limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Estimates the remaining descriptors from the number of an accepted connection's descriptor.
pub(crate) fn estimate_remaining(accepted: &impl AsRawFd, limit: u64) -> DescriptorsLeft {
    let reserve = RESERVE_MAX.min(limit / 4);
    match limit.saturating_sub(accepted.as_raw_fd().unsigned_abs().into()) {
        left if left > reserve => DescriptorsLeft::ToServe,
        left if left > reserve / 2 => DescriptorsLeft::ToRefuse,
        _ => DescriptorsLeft::None,
    }
}

#[cfg(test)]
mod tests {
    use super::DescriptorsLeft::{None, ToRefuse, ToServe};
    use super::estimate_remaining;

    #[test]
    fn the_last_descriptors_are_not_for_clients() {
        assert_eq!([767, 768, 895, 896].map(|number| estimate_remaining(&number, 1024)), [ToServe, ToRefuse, ToRefuse, None]);
        assert_eq!((estimate_remaining(&65_000, 65_536), estimate_remaining(&40, 64)), (ToServe, ToServe));
    }
}
