//! Bugs that simulations plant, to show that they catch them.
//!
//! Only this crate's own tests and builds with the `planted-bugs` feature can plant one. Elsewhere each check is a constant `false`.

/// A bug that breaks a rule of [`crate::cluster`], or one of the invariants I1 to I7.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlantedBug {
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
    /// I1: a response to a request with cookies is stored as if the request had none.
    CookiesIgnoredWhenStoring,
    /// I2: the scheme is left out of the cache key.
    SchemeNotInKey,
    /// I3: a response that cannot be stored is passed on without the client's conditions and range.
    ConditionsDropped,
    /// I4: a range that starts inside a stored slice is read from the start of the slice.
    SliceOffsetIgnored,
    /// I5: a fill advances at the pace of its slowest reader.
    FillWaitsForSlowestReader,
    /// I6: a fill that has run out of memory keeps reading from upstream.
    NoBackpressure,
    /// I7: interim responses are lost on the way through a home daemon.
    HomeDropsInterims,
}

#[cfg(any(test, feature = "planted-bugs"))]
thread_local! {
    /// A simulation is one thread.
    pub(crate) static PLANTED: std::cell::Cell<Option<PlantedBug>> = const { std::cell::Cell::new(None) };
}

#[cfg(any(test, feature = "planted-bugs"))]
impl PlantedBug {
    /// Runs `simulation` with this bug in every proxy of the current thread.
    pub fn plant_during<T>(self, simulation: impl FnOnce() -> T) -> T {
        PLANTED.set(Some(self));
        let result = simulation();
        PLANTED.set(None);
        result
    }

    pub(crate) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }
}

#[cfg(not(any(test, feature = "planted-bugs")))]
impl PlantedBug {
    pub(crate) const fn is_planted(self) -> bool {
        false
    }
}
