//! What evictable namespaces need beyond durable ones. They use the same replication streams and the same anti-entropy (C1).
//!
//! | module | rule | |
//! |---|---|---|
//! | [`host`] | C2 | tells the store's cache which keys it may evict, and how |
//! | [`evictions`] | C2 | the evictions that the node makes itself, and the short form in which all travel |
//! | [`remote_strings`] | C8 | fetches the bytes of a string, and evicts the key if no replica has them |
//! | [`uses`] | C9 | reports reads to a key's replicas |
//! | [`recovery`], [`fetch`] | C10 | gets back what a crash has lost, in the background and on demand |
//! | [`forgotten`] | C11 | an absence that exceeds the bound on tombstones |
//! | [`previous_release`] | | works beside release 0.5.0 until the upgrade is finished |

pub(crate) mod evictions;
mod fetch;
mod forgotten;
pub(crate) mod host;
pub(crate) mod messages;
pub(crate) mod previous_release;
pub(crate) mod recovery;
pub(crate) mod remote_strings;
pub(crate) mod uses;
