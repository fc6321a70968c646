//! Bugs that simulations plant, to show that they catch them.
//!
//! Only this crate's own tests and builds with the `planted-bugs` feature can plant one. Elsewhere each check is a constant `false`.

/// A bug that breaks a rule of [`crate::cluster`], or one of the invariants I1 to I8.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlantedBug {
    /// A fill gets the purge epoch of its end instead of its start.
    FillDatedAtItsEnd,
    /// A request joins a fill that a purge has overtaken.
    JoinsOvertakenFill,
    /// A revalidation gets the purge epoch of its 304 instead of its request.
    RevalidationDatedAtItsEnd,
    /// The tags of a 304 are ignored.
    NewerTagsIgnored,
    /// A partitioned daemon does not notice that its lease has expired.
    LeaseNeverEnds,
    /// A purge is reported as settled while a daemon that lacks it still has a lease.
    LeasesNotAwaited,
    /// Missed purges that are no longer in any journal are skipped.
    GapIgnored,
    /// A purge is confirmed before the disk tier has it, and a start does not notice.
    DiskTierNotSynced,
    /// A restart loses the vector of applied purges.
    VectorNotKept,
    /// A home daemon responds before it has the purges of the requesting daemon.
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
    /// U8: a restart loses the purge journal.
    JournalNotKept,
    /// I8: what the origin gets about a client is left out of the cache key.
    IdentityNotInKey,
    /// I8: a credential that one rule has accepted counts for all rules.
    VerdictSharedByRules,
    /// U9: a relay grants leases that outlast its own.
    RelayExtendsLease,
    /// U10: a purge settles without a majority of the grantors.
    GrantorsNotAwaited,
    /// U9: a cache does not fetch the purges of those that get their lease from it.
    NoReverseSync,
    /// I1: only cookies and `Authorization` count as naming a user.
    UnknownHeadersIgnored,
    /// I1: a configured stale window counts as a lifetime.
    StaleWindowIsLifetime,
    /// I8: a rule whose redirect leads to the request's own URL is skipped with all its settings.
    RedirectRuleSkipped,
    /// I8: rules match a path only as it is spelled.
    OtherSpellingsIgnored,
    /// I8: a protected response keeps the `Cache-Control` of `response.set`.
    PrivateOverridden,
    /// I3: a response is not compressed while it is being stored.
    FillNotCompressed,
    /// I3: the response for a large file is dropped after its first slice.
    ResponseDroppedAfterSlice,
    /// I3: a template drops a final `?` or `&` of the request's target.
    TemplateTrimsTarget,
    /// I3: `strip_prefix` changes the path of a `__Host-` cookie.
    HostCookieMapped,
    /// I3: an encoded slash is refused although no protection depends on it.
    EncodedSlashRefused,
    /// I3: a rule that closes all folders also closes the files beside them.
    AnyFileTakenForFolder,
    /// I5: a request that may be personal waits for another as long as that takes.
    UserWaitsForAnother,
    /// I5: a request that may be personal gets the failure of another.
    FailureInherited,
    /// I3: a HEAD that may be personal goes upstream as a GET.
    PersonalHeadConverted,
    /// H2: an error response turns request collapsing off.
    ErrorEndsCollapsing,
    /// `warm` is subject to admission, like a crawler.
    WarmingNotAdmitted,
    /// `Cache-Status` says `stored` for a response that a full cache does not admit.
    RefusalReportedAsStored,
    /// I8: a new deny list is read with the next heartbeat, and counts as empty until then.
    UnreadDenyListIsEmpty,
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
