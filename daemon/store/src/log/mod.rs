//! The write-ahead log that stands before the tables of both stores, and the file that it shares with them.

pub(crate) mod checkpoint;
pub(crate) mod direct;
pub(crate) mod file;
pub(crate) mod redo;
pub(crate) mod shape;
