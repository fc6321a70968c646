//! Planted bugs, for testing the checkers.

/// Disables one protocol rule, so that a test can show that the checkers detect it. Only such tests use it.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutation {
    /// Q11: a retried request is applied again.
    ForgetRequests,
    /// Q11: ring entries are dropped at the next write.
    ShortRetention,
    /// Q11: a request that shares its nonce with another gets that one's result.
    TrustNonces,
    /// Q11: a request past its retry window is applied.
    TakeOldRequests,
    /// Q6: an accept does not raise the promise.
    NoPromiseOnAccept,
    /// Q6: a duplicate accept reports `next` as promised without promising it.
    HollowRepeat,
    /// Q9: a read returns the highest record without writing it back.
    NoWriteBack,
    /// Q7: the rejection of a retried request is confirmed by a read only.
    ConfirmByReading,
    /// Q4: messages of an earlier phase are processed.
    NoPhaseCheck,
    /// Q4: a replica that joins without continuous membership keeps its old data.
    NoWipe,
    /// Q3: a promise is acknowledged without being written to disk.
    VolatilePromise,
    /// Q18a: a slot promise is acknowledged without being written to disk.
    VolatileSlotPromise,
    /// Q16c: the floor is neither checked nor set.
    NoFloor,
    /// Q14c: a move completes without listing the keys.
    NoSweep,
    /// Q14e: a copy carries its record and no promises.
    CopyRecordsOnly,
    /// Q16b: a tombstone is erased when only a majority holds it.
    ForgetByMajority,
    /// Q16d: an erase ignores a promise above the floor.
    EraseBelowPromise,
    /// Q18d: a grant is used for the same key again.
    ReuseGrant,
    /// Q18e: grants outlive a restart.
    GrantsOutliveRestart,
    /// Q18e: grants outlive a phase.
    GrantsOutlivePhase,
    /// Q18a: an accept checks only the key's own promise.
    NoEffectivePromise,
    /// Q2: all incarnations of a proposer use the same ballots.
    NoIncarnation,
    /// Q15: a daemon that lost its disk keeps its identity. The test harness implements this by reusing the member.
    SameStoreAfterLoss,
    /// Q10: sent accepts are not tracked, so a later timeout is reported as "nothing happened".
    ForgetAccepts,
    /// Q16a: a tombstone is erased before the requests in its ring expire.
    ForgetEarly,
    /// L6: a new waiter joins the front of the queue.
    LastComeFirstServed,
    /// L4: a lock that is handed over keeps its token.
    KeepTokenAtHandOver,
    /// L1: a renewal revives a session that has ended.
    ReviveSession,
    /// L6: a waiter that gives up does not cancel its acquire request.
    LeaveWithoutForgoing,
    /// L2: a lease is counted from when its response arrived.
    ValidSinceReply,
    /// L3: a session's timeout is counted from when the read was sent.
    SilentSinceAsking,
    /// T1a: an intent is placed even if the key was written after it was read.
    LayOverChanges,
    /// T1a: keys that are only read get no intent.
    NoReadIntents,
    /// T1a, T2b: writes ignore read intents.
    IgnoreReaders,
    /// T1c: an intent is resolved by the record of another coordinator.
    NoNonce,
    /// T1d: a record that is gone, or was recreated after the window, counts as aborted.
    ConcludeLate,
    /// T2: an intent is resolved regardless of which transaction placed it.
    SettleAnybody,
    /// T2: the intent of a pending transaction is discarded without aborting its record.
    SettlePending,
    /// T2: an intent without a record is discarded without creating an aborted record.
    SettleUnbegun,
    /// T2a: a read ignores intents.
    ReadPastIntents,
    /// T2d: a record is deleted as soon as it is decided.
    RetireEarly,
    /// T2d: a record is deleted without resolving its intents.
    RetireUnsettled,
    /// T4: a staged transaction is aborted although its missing intents may still arrive.
    BarNothing,
    /// T4: a reader treats a staged transaction as pending.
    ReadPastStaged,
    /// T3a: a read-only transaction reads its keys only once.
    CollectOnce,
    /// T5a: a step and the saga record are written separately, so a driver can crash between them.
    StepApart,
    /// T5b: each retry of a step uses a different request id.
    ForgetSteps,
    /// Q23: an acceptor changes a leased key.
    IgnoreLeases,
    /// Q23: a record is leased before it is synced.
    LeaseUnsynced,
    /// Q23: a key is leased while it has a write intent.
    LeaseUnderIntent,
    /// Q24: a quorum makes a lease valid even if its ballots differ.
    LeaseWithoutAgreement,
    /// Q24: a holder counts an acceptor to which it has released the lease.
    CountReleasedVote,
    /// Q24: a late release frees a later lease.
    ReleaseAnyLease,
    /// Q25: a holder counts a term from the response's arrival.
    TermSinceResponse,
    /// Q25: a term that starts after an expired one has the same id.
    ReviveTerm,
    /// Q25: a holder's clock stops while it is suspended.
    IgnoreSuspend,
    /// Q26: a restarted acceptor accepts writes at once.
    NoQuarantine,
    /// Q27: a slot is sealed regardless of its leases.
    SealPastLeases,
}

impl Mutation {
    /// Whether `planted` is this bug. Without the feature `planted-bugs` it never is, so the bug's code is not in the binary.
    #[inline]
    pub(crate) fn is_planted(self, planted: Option<Self>) -> bool {
        cfg!(feature = "planted-bugs") && planted == Some(self)
    }
}
