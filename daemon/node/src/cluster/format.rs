//! Cluster formats. A daemon writes nothing of a format until every member can read it.

/// The first cluster format in which an `Idempotency-Key` is scoped to its token.
pub(crate) const SCOPED_KEYS: u32 = 2;
/// The format of 0.5.0, the oldest release that may run beside this one. It is always allowed.
pub(crate) const FORMAT_MIN: u32 = 7;
/// The first cluster format with the namespaces of the default Redis databases 1 to 15.
pub(crate) const CACHE_DATABASES: u32 = 8;
/// The first cluster format with replicated evictions.
pub(crate) const EVICTIONS: u32 = 8;
/// The first cluster format in which forwarded replies have notices, messages follow their writes, and expiries are logged on time.
pub(crate) const REDIS_NOTICES: u32 = 8;
/// The first cluster format in which neighbours send each other bundles of Redis commands.
pub(crate) const REDIS_BUNDLES: u32 = 8;
/// The first cluster format whose slot tables follow the round trips, and whose namespaces can have policies.
pub(crate) const LATENCY_TABLES: u32 = 8;
/// The first cluster format with small hedges, copies of a daemon's own writes, partial watermarks and fences of forwarded batches.
pub(crate) const REMOTE_CACHING: u32 = 8;
/// The first cluster format in which a slot's owner reports that a forwarded write failed because of other writers.
pub(crate) const OUTBID_OWNERS: u32 = 8;
/// The first cluster format with fill tokens, stale windows, tags and invalidations.
pub(crate) const CACHE_ASIDE: u32 = 8;
/// The first cluster format in which large durable collections are indexed, and may have more than 100,000 elements.
pub(crate) const INDEXED_COLLECTIONS: u32 = 8;
/// The highest cluster format that this build can write.
pub(crate) const FORMAT_MAX: u32 = 8;
