//! The size of a table that stays full once clients have filled it (H5).
//!
//! Unlike cached values, such a table does not make way for a burst, or for the next process in a restart.

use isochrone_ident::MemoryAccount;

/// Each table may take the process's memory limit divided by this.
const TABLE_SHARE: u64 = 64;

/// Lowers a table's usual limit to its share of the memory.
pub(crate) fn table_bytes_max(usual_bytes: usize) -> usize {
    let share = MemoryAccount::of_process().limit_bytes() / TABLE_SHARE;
    usual_bytes.min(usize::try_from(share).unwrap_or(usize::MAX))
}
