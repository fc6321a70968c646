//! Clients never get the last file descriptors of the process: health checks, the store and reloads need them.
//!
//! A new descriptor has the lowest free number (POSIX, section 2.14), so its number says that all below it are in use.

use std::os::fd::AsRawFd;

use rustix::process::{Resource, getrlimit};

/// So many are kept, or a quarter of a lower limit.
const KEPT_MAX: u64 = 256;

/// What there are descriptors for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DescriptorsLeft {
    /// To serve a connection.
    ToServe,
    /// To tell it that there are too many.
    ToRefuse,
    /// It is closed at once.
    None,
}

/// How many files the process may have open; `None`: any number.
pub(crate) fn limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// What is left when a connection was accepted with this descriptor.
pub(crate) fn left_beside(accepted: &impl AsRawFd, limit: u64) -> DescriptorsLeft {
    let kept = KEPT_MAX.min(limit / 4);
    match limit.saturating_sub(accepted.as_raw_fd().unsigned_abs().into()) {
        left if left > kept => DescriptorsLeft::ToServe,
        left if left > kept / 2 => DescriptorsLeft::ToRefuse,
        _ => DescriptorsLeft::None,
    }
}

#[cfg(test)]
mod tests {
    use super::DescriptorsLeft::{None, ToRefuse, ToServe};
    use super::left_beside;

    #[test]
    fn the_last_descriptors_are_not_for_clients() {
        assert_eq!([767, 768, 895, 896].map(|number| left_beside(&number, 1024)), [ToServe, ToRefuse, ToRefuse, None]);
        assert_eq!((left_beside(&65_000, 65_536), left_beside(&40, 64)), (ToServe, ToServe));
    }
}
