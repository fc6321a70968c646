//! `restore --skip-damaged`: finds which ranges of keys a damaged backup has lost.

use isochrone_node::backup::EntryPlace;

use super::location::BackupLocation;
use super::manifest::{LayerFile, SavedNamespace, sha256};
use super::{blocks, layers};
use crate::failure::CommandFailure;
use crate::output::print_notice;

/// The keys of one layer between two intact entries, both excluded. `None` is the start or the end of the namespace.
struct LostRange {
    after: Option<EntryPlace>,
    before: Option<EntryPlace>,
}

/// The key ranges that the backup of one namespace has lost.
#[derive(Default)]
pub(super) struct LostKeys {
    /// By layer, oldest first.
    layers: Vec<Vec<LostRange>>,
}

fn any_range_contains(layers: &[Vec<LostRange>], place: &EntryPlace) -> bool {
    layers.iter().any(|ranges| {
        let at = ranges.partition_point(|range| range.before.as_ref().is_some_and(|before| before <= place));
        ranges.get(at).is_some_and(|range| range.after.as_ref().is_none_or(|after| after < place))
    })
}

impl LostKeys {
    /// Reads all files of a namespace, and changes `saved` so that a later read returns exactly the entries that were intact here.
    pub(super) async fn find(location: &BackupLocation, saved: &mut SavedNamespace) -> Result<Self, CommandFailure> {
        let mut layers = Vec::new();
        for files in &mut saved.layers {
            layers.push(scan_layer(location, files).await?);
        }
        Ok(Self { layers })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.layers.iter().all(Vec::is_empty)
    }

    /// Whether a lost block may have held this key.
    pub(super) fn may_include(&self, place: &EntryPlace) -> bool {
        any_range_contains(&self.layers, place)
    }

    /// Whether a lost block of an increment may have changed or deleted this key.
    pub(super) fn may_have_changed(&self, place: &EntryPlace) -> bool {
        any_range_contains(self.layers.get(1..).unwrap_or_default(), place)
    }
}

async fn scan_layer(location: &BackupLocation, files: &mut Vec<LayerFile>) -> Result<Vec<LostRange>, CommandFailure> {
    let (mut ranges, mut last, mut is_in_gap) = (Vec::new(), None, false);
    for mut file in std::mem::take(files) {
        let bytes = match location.read(&file.name).await {
            Ok(bytes) => bytes,
            Err(failure) => {
                print_notice(&format!("warning: {failure}"));
                is_in_gap = true;
                continue;
            }
        };
        let found = sha256(&bytes);
        if found != file.sha256 {
            print_notice(&format!("warning: {}", location.damaged(&file.name, "only its intact blocks are read")));
            (file.sha256, file.is_damaged) = (found, true);
        }
        for frame in if file.is_damaged { blocks::intact_frames(&bytes, &file.name, file.bytes) } else { vec![Some(&bytes[..])] } {
            let Some(frame) = frame else {
                is_in_gap = true;
                continue;
            };
            for entry in layers::decode(location, &file, frame)? {
                if std::mem::take(&mut is_in_gap) {
                    ranges.push(LostRange { after: last, before: Some(entry.place.clone()) });
                }
                last = Some(entry.place);
            }
        }
        files.push(file);
    }
    ranges.extend(is_in_gap.then_some(LostRange { after: last, before: None }));
    Ok(ranges)
}
