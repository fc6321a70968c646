//! Why a response was not stored, and why a request was forwarded. These two fixed sets appear in `Cache-Status`, the access log and the
//! metrics.

/// Why a response was not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum NotStored {
    /// It sets a cookie.
    SetCookie,
    /// The request had `Authorization`, and the response does not allow sharing (RFC 9111 section 3.5).
    Authorization,
    /// `private`.
    Private,
    /// `no-store`.
    NoStore,
    /// `Vary: *`.
    VaryStar,
    /// Neither a lifetime nor a validator.
    NoFreshness,
    /// A status that is not stored without an explicit lifetime, or is never final.
    Status,
    /// Responses to this method are not stored.
    Method,
    /// It exceeds the size limit.
    TooLarge,
    /// The body was shorter than announced.
    Truncated,
    /// All waiting clients disconnected.
    Aborted,
    /// A rule forbids storing it.
    Rule,
    /// It was not requested often enough.
    MinUses,
    /// A purge overtook it.
    Purged,
    /// There was not enough memory.
    Memory,
}

impl NotStored {
    /// The name in `Cache-Status`, logs and metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::SetCookie => "set-cookie",
            Self::Authorization => "authorization",
            Self::Private => "private",
            Self::NoStore => "no-store",
            Self::VaryStar => "vary-star",
            Self::NoFreshness => "no-freshness",
            Self::Status => "status",
            Self::Method => "method",
            Self::TooLarge => "too-large",
            Self::Truncated => "truncated",
            Self::Aborted => "aborted",
            Self::Rule => "rule",
            Self::MinUses => "min-uses",
            Self::Purged => "purged",
            Self::Memory => "memory",
        }
    }
}

/// Why a request was forwarded to the origin: RFC 9211's `fwd` values, plus details for some misses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ForwardReason {
    /// The request bypasses the cache.
    Bypass,
    /// The method is not served from the cache.
    Method,
    /// Nothing is stored for its target.
    UriMiss,
    /// No stored variant matches the request's headers.
    VaryMiss,
    /// The request did not allow using the stored response.
    Request,
    /// The stored response is stale.
    Stale,
    /// Only a part is stored.
    Partial,
    /// `uri-miss`: it was purged.
    Purged,
    /// `uri-miss`: it was evicted.
    Evicted,
    /// `uri-miss`: the daemon restarted.
    Restarted,
}

impl ForwardReason {
    /// The value of `fwd` (RFC 9211 section 2.2).
    #[must_use]
    pub const fn fwd(self) -> &'static str {
        match self {
            Self::Bypass => "bypass",
            Self::Method => "method",
            Self::UriMiss | Self::Purged | Self::Evicted | Self::Restarted => "uri-miss",
            Self::VaryMiss => "vary-miss",
            Self::Request => "request",
            Self::Stale => "stale",
            Self::Partial => "partial",
        }
    }

    /// The `detail` that refines `fwd`, if any.
    #[must_use]
    pub const fn detail(self) -> Option<&'static str> {
        match self {
            Self::Purged => Some("purged"),
            Self::Evicted => Some("evicted"),
            Self::Restarted => Some("restarted"),
            _ => None,
        }
    }
}
