//! Bugs that the simulation of a cluster plants, to show that it catches them. Only this crate's own tests can.

/// A rule of [`crate::cluster`] that is left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PlantedBug {
    /// A fill counts as made when it ends.
    FillDatedAtItsEnd,
    /// A request joins a fill that a purge has overtaken.
    JoinsOvertakenFill,
    /// A 304 counts as asked for when it comes.
    RevalidationDatedAtItsEnd,
    /// The tags of a 304 are not taken.
    NewerTagsIgnored,
    /// A daemon that is cut off does not know it.
    LeaseNeverEnds,
    /// A purge is answered while a daemon without it has a lease.
    LeasesNotAwaited,
    /// Purges that no journal has any more are passed over.
    GapIgnored,
    /// A purge is confirmed before the disk tier has it, and a start does not notice.
    DiskTierNotSynced,
    /// A start forgets which purges there were.
    VectorNotKept,
    /// A home daemon answers before it has the purges of its asker.
    HomeLagsBehind,
}

#[cfg(test)]
thread_local! {
    /// A simulation is one thread.
    pub(crate) static PLANTED: std::cell::Cell<Option<PlantedBug>> = const { std::cell::Cell::new(None) };
}

impl PlantedBug {
    #[cfg(test)]
    pub(crate) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }

    #[cfg(not(test))]
    pub(crate) const fn is_planted(self) -> bool {
        false
    }
}
