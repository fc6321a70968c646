//! Files that grow to a certain length, one after the other; the oldest go first.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::CacheFiles;

/// Stands in the names of all files. Whoever changes what is in them raises it, and files of another version are removed.
const VERSION: u32 = 1;

/// Segments of one kind.
pub(super) struct DiskSegments {
    files: Arc<dyn CacheFiles>,
    kind: &'static str,
    /// Their lengths by their numbers.
    lengths: BTreeMap<u32, u64>,
    /// The one that grows. Those of an earlier process never do: their ends may be torn.
    open: Option<u32>,
    next: u32,
    is_synced: bool,
}

impl DiskSegments {
    /// All segments of that kind among these files.
    pub(super) fn new(files: Arc<dyn CacheFiles>, kind: &'static str, listed: &[(String, u64)]) -> Self {
        let number = |name: &String| -> Option<u32> {
            let number = name.strip_suffix(&suffix(kind))?;
            number.parse().ok().filter(|parsed| file_name(kind, *parsed) == *name)
        };
        let lengths: BTreeMap<_, _> = listed.iter().filter_map(|(name, length)| Some((number(name)?, *length))).collect();
        let next = lengths.last_key_value().map_or(0, |(last, _)| last + 1);
        Self { files, kind, lengths, open: None, next, is_synced: true }
    }

    /// The first segment that this process wrote, or will.
    pub(super) fn next(&self) -> u32 {
        self.next
    }

    pub(super) fn numbers(&self) -> Vec<u32> {
        self.lengths.keys().copied().collect()
    }

    pub(super) fn has(&self, number: u32) -> bool {
        self.lengths.contains_key(&number)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.lengths.values().sum()
    }

    pub(super) fn length(&self, number: u32) -> u64 {
        self.lengths.get(&number).copied().unwrap_or_default()
    }

    pub(super) fn open(&self) -> Option<u32> {
        self.open
    }

    /// The oldest segment that does not grow.
    pub(super) fn oldest(&self) -> Option<u32> {
        self.numbers().into_iter().find(|number| Some(*number) != self.open)
    }

    /// Whether a segment is in the older half: what is worth keeping is written anew.
    pub(super) fn is_old(&self, number: u32) -> bool {
        self.lengths.range(..=number).map(|(_, length)| length).sum::<u64>() * 2 < self.bytes()
    }

    /// Adds bytes to the open segment, or to a new one. Gives their place.
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<(u32, u64)> {
        let number = self.open.unwrap_or(self.next);
        if self.open.is_none() {
            self.next += 1;
            self.open = Some(number);
        }
        let length = self.lengths.entry(number).or_default();
        let offset = *length;
        self.files.append(&file_name(self.kind, number), bytes)?;
        *length += bytes.len() as u64;
        self.is_synced = false;
        Ok((number, offset))
    }

    /// The next bytes come into another segment.
    pub(super) fn close(&mut self) -> io::Result<()> {
        self.sync()?;
        self.open = None;
        Ok(())
    }

    pub(super) fn sync(&mut self) -> io::Result<()> {
        if let Some(open) = self.open.filter(|_| !self.is_synced) {
            self.files.sync(&file_name(self.kind, open))?;
        }
        self.is_synced = true;
        Ok(())
    }

    pub(super) fn remove(&mut self, number: u32) -> io::Result<()> {
        if self.open == Some(number) {
            self.open = None;
        }
        self.lengths.remove(&number);
        self.files.remove(&file_name(self.kind, number))
    }
}

fn suffix(kind: &str) -> String {
    format!(".{kind}-v{VERSION}")
}

/// The name of a segment's file.
pub(super) fn file_name(kind: &str, number: u32) -> String {
    format!("{number:010}{}", suffix(kind))
}
