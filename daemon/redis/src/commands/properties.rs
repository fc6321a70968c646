//! What the command tables say of a command, besides its arguments.

/// A property of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Property {
    /// It works on lists, or blocks.
    NeedsStrongKeys,
    /// It works on a connection that has no database.
    NeedsNoDatabase,
    /// It sets its keys without looking at them.
    Overwrites,
    /// Options after its value decide whether it looks at its key.
    HasSetOptions,
    /// It writes only what does not exist yet.
    OnlyIfMissing,
    /// It deletes its keys whatever they hold.
    Deletes,
    /// It does not protect its keys from eviction.
    OnlyInspects,
    /// It needs the size of its key's stored record.
    MeasuresRecord,
    /// It writes a string or a hash, which an index may list (C5).
    WritesEntry,
    /// It adds to a set or a sorted set (C5).
    AddsToIndex,
    /// It works before `AUTH`.
    BeforeAuth,
    /// It works on a RESP2 connection that has subscriptions.
    ForSubscribers,
    /// It runs at once after `MULTI`, instead of being queued.
    ControlsTransaction,
    /// It fails after `MULTI`.
    NotInTransactions,
    /// Redis does not let scripts call it.
    NotInScripts,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Properties(u32);

impl Properties {
    pub(super) const NONE: Self = Self(0);

    pub(super) const fn with(self, added: &[Property]) -> Self {
        match added {
            [] => self,
            [first, rest @ ..] => Self(self.0 | 1 << *first as u32).with(rest),
        }
    }

    pub(super) const fn has(self, property: Property) -> bool {
        self.0 & 1 << property as u32 != 0
    }
}
