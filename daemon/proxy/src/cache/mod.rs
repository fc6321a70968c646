//! The cache: entries with their variants, markers of uncacheable responses, purges, one memory budget for all of it, and the disk tier.

mod compression;
mod counted;
mod disk;
mod disk_lookup;
mod entries;
mod entry_traits;
mod index_entry;
mod key_table;
mod markers;
mod memory;
mod object;
mod packed;
mod packed_freshness;
mod purge;
mod purge_log;
mod purge_marks;
mod purge_pattern;
mod purge_preview;
mod purge_scope;
mod report;
mod reservation;
mod shares;
mod slices;
mod stats;
mod stored_body;
mod tags;
#[cfg(test)]
mod tests;
mod transfer;
mod weight;

#[allow(deprecated)]
pub use crate::deprecated::{PackedPage, Page, PagePattern};
pub use compression::{AcceptedEncodings, Encoding, describe, is_compressible, vary_by_encoding};
pub(crate) use compression::{has_compressible_type, is_copy_etag, restore_etags, will_be_compressible, would_origin_compress};
pub(crate) use counted::CountedBytes;
#[cfg(test)]
pub(crate) use disk::simulated::SimulatedFiles;
pub use disk::{CacheFiles, FolderFiles};
pub use entries::{Cache, CacheEntry, CacheOptions, DiskOptions};
pub use markers::Marker;
pub use object::Object;
pub use packed::{PackedEntry, PackedObject};
pub(crate) use packed::{header_lines, header_value};
pub use purge::{OriginId, Purge, PurgeBatch, PurgeEpoch, PurgeWhat, Purged};
pub use purge_pattern::UrlPattern;
pub use purge_preview::PurgePreview;
pub use report::{CacheReport, DiskReport};
pub use reservation::Reservation;
pub use slices::{SLICE_BYTES, SlicePart, SliceSet};
pub use stats::{EVICTION_AGES, Evictions};
pub use stored_body::{BodyWriter, Content, EncodedBody, PIECE_BYTES_MAX, StoredBody};
pub(crate) use tags::{TAG_BYTES_MAX, TAGS_MAX, has_too_many_tags, joined_tags};
pub use tags::{Tag, take_tags, typo3_tag};
pub(crate) use transfer::{ENTRY_BYTES_MAX, TransferRecord};
