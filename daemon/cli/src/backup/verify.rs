//! `backup verify`: reads a whole backup, and checks its checksums, its order and its number of keys.

use super::args::BackupSelector;
use super::layers;
use super::list::summary_text;
use super::location::BackupLocation;
use super::manifest::{self, BackupManifest};
use super::throttle::Throttle;
use crate::args::OutputFormat;
use crate::failure::CommandFailure;
use crate::output::{print_notice, show};

pub(super) async fn verify(args: &BackupSelector, format: OutputFormat) -> Result<(), CommandFailure> {
    let (location, manifest) = args.open().await?;
    check(&location, &manifest).await?;
    manifest.lag_text().iter().for_each(|lag| print_notice(&format!("warning: {lag}")));
    Ok(show(format, &manifest.summary(), |summary| summary_text("verified", summary))?)
}

pub(super) async fn check(location: &BackupLocation, manifest: &BackupManifest) -> Result<(), CommandFailure> {
    let damaged = |detail| location.damaged(&manifest::name_of(&manifest.id), detail);
    super::cluster_file::modes(&manifest.cluster_file)?;
    for (ns, saved) in &manifest.namespaces {
        let (mut run, mut throttle) = (layers::read(location, &saved.layers), Throttle::new(format!("verifying {ns}"), 0));
        let (mut keys, mut last) = (0, None);
        while let Some(entry) = run.next().await? {
            throttle.admit(&entry).await;
            if last.is_some_and(|last| last >= entry.place) {
                return Err(damaged(format!("{ns}/{} is out of order", entry.place.key)));
            }
            (keys, last) = (keys + 1, Some(entry.place));
        }
        if keys != saved.keys {
            return Err(damaged(format!("{ns} has {keys} of {} keys", saved.keys)));
        }
    }
    Ok(())
}
