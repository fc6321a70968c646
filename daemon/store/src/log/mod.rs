//! The write-ahead log (WAL) that both stores use, and the file that it shares with their tables.

pub(crate) mod checkpoint;
pub(crate) mod direct;
pub(crate) mod file;
pub(crate) mod layout;
pub(crate) mod reserve;
pub(crate) mod wal;
