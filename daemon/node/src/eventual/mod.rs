//! Eventual namespaces: writes, replication, reads and repair.

pub(crate) mod actors;
pub(crate) mod announcements;
mod batch_builder;
mod batch_commit;
pub(crate) mod cache;
mod change_order;
pub(crate) mod cluster_watermarks;
mod collection_streams;
mod compression;
pub(crate) mod copies;
pub(crate) mod count;
pub(crate) mod find;
pub(crate) mod idle_streams;
mod leftovers;
pub(crate) mod list;
pub(crate) mod list_majority;
pub(crate) mod log;
pub(crate) mod majority;
pub(crate) mod merge;
#[cfg(test)]
mod pinned;
pub(crate) mod pull;
pub(crate) mod read;
pub(crate) mod receiver;
pub(crate) mod repair;
pub(crate) mod replica_reads;
pub(crate) mod retries;
pub(crate) mod sender;
pub(crate) mod slot_fetcher;
pub(crate) mod typed;
pub(crate) mod write;
pub(crate) mod write_leases;
