//! Backup ids, and listing and selecting the backups in a location.
//!
//! Ids sort in the order in which the backups were made. An id starts with the backup's time, unless the clock was behind the previous id.

use isochrone_ident::WallMicros;
use time::format_description::StaticFormatDescription;
use time::macros::format_description;
use time::{SignedDuration, UtcDateTime};

use super::args::BackupSelector;
use super::identity::ClusterIdentity;
use super::location::BackupLocation;
use super::manifest::{BackupManifest, date};
use crate::failure::{CommandFailure, ExitReason};

const ID_TIME: StaticFormatDescription = format_description!("[year][month][day]T[hour][minute][second].[subsecond digits:3]Z");

/// Returns an id that sorts after `previous`, even if the clock went backwards.
pub(super) fn new_id(at: WallMicros, previous: Option<&str>) -> String {
    let earliest = previous.and_then(time_of).and_then(|time| time.checked_add(SignedDuration::MILLISECOND));
    let time = date(at).max(earliest.unwrap_or(UtcDateTime::UNIX_EPOCH));
    format!("{}-{:04x}", time.format(ID_TIME).expect("the format has only a date and a time"), rand::random::<u16>())
}

/// Parses the time in an id, which is never earlier than the backup's time. Returns `None` if the text is not an id.
pub(super) fn time_of(id: &str) -> Option<UtcDateTime> {
    let (time, _) = id.split_once('-').filter(|(_, suffix)| u16::from_str_radix(suffix, 16).is_ok())?;
    UtcDateTime::parse(time, ID_TIME).ok()
}

/// Lists the ids of the backups in a location, oldest first.
pub(super) async fn ids(location: &BackupLocation) -> Result<Vec<String>, CommandFailure> {
    let files = location.list("backups").await?;
    let ids = files.keys().filter_map(|name| name.strip_prefix("backups/")?.strip_suffix(".json"));
    Ok(ids.filter(|id| time_of(id).is_some()).map(str::to_owned).collect())
}

pub(super) fn no_backup(location: &BackupLocation) -> CommandFailure {
    CommandFailure::new(
        ExitReason::Absent,
        format!("there is no backup in {}", location.root.display()),
        "use the location that was passed to `backup --to`",
    )
}

/// Like [`ids`], but fails if there are no backups.
pub(super) async fn non_empty_ids(location: &BackupLocation) -> Result<Vec<String>, CommandFailure> {
    Some(ids(location).await?).filter(|ids| !ids.is_empty()).ok_or_else(|| no_backup(location))
}

/// Returns the newest manifest among `ids` that can be parsed and satisfies `is_wanted`.
pub(super) async fn newest_where(
    location: &BackupLocation,
    ids: &[String],
    is_wanted: impl Fn(&BackupManifest) -> bool,
) -> Result<Option<BackupManifest>, CommandFailure> {
    for id in ids.iter().rev() {
        if let Some(manifest) = BackupManifest::fetch(location, id).await?.ok().filter(&is_wanted) {
            return Ok(Some(manifest));
        }
    }
    Ok(None)
}

/// If `newest` is empty and the last non-empty backup before it is from another cluster, returns that earlier backup.
///
/// This happens when a scheduled backup runs against the empty replacement of a lost cluster, and an older release or `--accept-cluster`
/// allowed it to write.
pub(super) async fn shadowed_backup(location: &BackupLocation, newest: &BackupManifest) -> Result<Option<BackupManifest>, CommandFailure> {
    if newest.keys() > 0 {
        return Ok(None);
    }
    let with_keys = newest_where(location, &ids(location).await?, |older| older.id < newest.id && older.keys() > 0).await?;
    Ok(with_keys.filter(|older| !ClusterIdentity::of_backup(older).is_same(&ClusterIdentity::of_backup(newest))))
}

impl BackupSelector {
    pub(super) async fn open(&self) -> Result<(BackupLocation, BackupManifest), CommandFailure> {
        let location = BackupLocation::open(&self.location.from, &self.location.bucket)?;
        let ids = non_empty_ids(&location).await?;
        for id in ids.iter().rev().filter(|id| self.id.as_ref().is_none_or(|wanted| wanted.trim() == *id)) {
            let manifest = BackupManifest::fetch(&location, id).await?;
            let time = manifest.as_ref().map_or_else(|_| time_of(id).unwrap_or(UtcDateTime::UNIX_EPOCH), |manifest| date(manifest.at));
            // `backup list` prints milliseconds, and `--at` has to accept what it prints.
            if self.at.is_none_or(|at| time.truncate_to_millisecond() <= at) {
                return Ok((location, manifest?));
            }
        }
        let detail = format!("the oldest is {}; `isochrone backup list` shows all", ids[0]);
        Err(CommandFailure::new(ExitReason::Absent, "there is no such backup", detail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_has_its_time_and_follows_the_previous_one() {
        let at = WallMicros(1_772_375_400_007_900);
        let id = new_id(at, None);
        assert!(id.starts_with("20260301T143000.007Z-"), "{id}");
        assert!(new_id(WallMicros(0), Some(&id)).starts_with("20260301T143000.008Z-"));
        assert_eq!(time_of("notes-1"), None);
    }
}
