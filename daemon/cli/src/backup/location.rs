//! Backup storage: a directory or an S3 bucket. Files are written atomically and durably, and are never modified.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use object_store::aws::AmazonS3Builder;

use super::args::BucketArgs;
use super::bucket::BackupBucket;
use crate::failure::{CommandFailure, ExitReason};

/// A file's size and modification time.
pub(super) struct ListedFile {
    pub(super) bytes: u64,
    pub(super) modified: SystemTime,
}

/// Files by name.
pub(super) type FileListing = BTreeMap<String, ListedFile>;

/// A store of files with names such as `backups/ID.json`. Directory I/O blocks the command's own thread.
pub(super) struct BackupLocation {
    /// The location as the user typed it.
    pub(super) root: PathBuf,
    bucket: Option<BackupBucket>,
}

impl BackupLocation {
    pub(super) fn open(root: &Path, args: &BucketArgs) -> Result<Self, CommandFailure> {
        let usage_error = |detail: String| CommandFailure::new(ExitReason::Usage, format!("cannot use {}", root.display()), detail);
        let bucket = match root.to_str().and_then(|text| text.trim().split_once(":/")) {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") && rest.starts_with('/') => {
                let (name, prefix) = rest[1..].split_once('/').unwrap_or((&rest[1..], ""));
                let prefix = object_store::path::Path::parse(prefix).map_err(|error| usage_error(error.to_string()))?;
                Some(BackupBucket::open(AmazonS3Builder::from_env(), name, prefix, args)?)
            }
            None if args.s3_endpoint.is_none() => None,
            _ => return Err(usage_error("expected a directory path, or s3://BUCKET/PREFIX with the server in --s3-endpoint".to_owned())),
        };
        Ok(Self { root: root.to_owned(), bucket })
    }

    /// A file's path, unless the location is a bucket.
    pub(super) fn local_path(&self, name: &str) -> Option<PathBuf> {
        self.bucket.is_none().then(|| self.root.join(name))
    }

    fn failure(&self, doing: &str, name: &str, error: impl Into<io::Error>) -> CommandFailure {
        CommandFailure::file(doing, &self.root.join(name), &error.into())
    }

    pub(super) fn damaged(&self, name: &str, detail: impl Into<String>) -> CommandFailure {
        CommandFailure::failed(format!("{} is damaged", self.root.join(name).display()), detail)
    }

    pub(super) async fn read(&self, name: &str) -> Result<Bytes, CommandFailure> {
        match &self.bucket {
            Some(bucket) => bucket.read(name).await.map_err(|error| self.failure("read", name, error)),
            None => fs::read(self.root.join(name)).map(Bytes::from).map_err(|error| self.failure("read", name, error)),
        }
    }

    pub(super) async fn write(&self, name: &str, bytes: Vec<u8>) -> Result<(), CommandFailure> {
        match &self.bucket {
            Some(bucket) => bucket.write(name, bytes.into()).await.map_err(|error| self.failure("write", name, error)),
            None => write_file(&self.root.join(name), &bytes).map_err(|error| self.failure("write", name, error)),
        }
    }

    /// A file that is already gone is not an error.
    pub(super) async fn delete(&self, name: &str) -> Result<(), CommandFailure> {
        if let Some(bucket) = &self.bucket {
            return bucket.delete(name).await.map_err(|error| self.failure("delete", name, error));
        }
        let path = self.root.join(name);
        unless_absent(fs::remove_file(&path)).map_err(|error| self.failure("delete", name, error))?;
        // This fails harmlessly unless the directory is empty.
        let _ = path.parent().map(fs::remove_dir);
        Ok(())
    }

    /// Lists all files under a folder, recursively. A missing folder counts as empty.
    pub(super) async fn list(&self, folder: &str) -> Result<FileListing, CommandFailure> {
        let Some(bucket) = &self.bucket else { return list_files(&self.root, folder).map_err(|error| self.failure("list", folder, error)) };
        let objects = bucket.list(folder).await.map_err(|error| self.failure("list", folder, error))?;
        let files = objects.into_iter().map(|object| {
            let modified = UNIX_EPOCH + Duration::from_secs(object.last_modified.timestamp().max(0).unsigned_abs());
            (object.location.to_string(), ListedFile { bytes: object.size, modified })
        });
        Ok(files.collect())
    }
}

/// Writes a file atomically and syncs it. Only the owner can read it.
fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let folder = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let new_folders = folder.ancestors().take_while(|folder| !folder.exists()).count();
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let mut file = tempfile::NamedTempFile::new_in(folder)?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist(&path)?;
    folder.ancestors().take(new_folders + 1).try_for_each(|folder| File::open(folder)?.sync_all())
}

fn unless_absent<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    result.map(Some).or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(None) } else { Err(error) })
}

/// Lists files recursively. Tolerates files that another run renames or deletes concurrently.
fn list_files(root: &Path, folder: &str) -> io::Result<FileListing> {
    let mut files = FileListing::new();
    for entry in unless_absent(fs::read_dir(root.join(folder)))?.into_iter().flatten() {
        let entry = entry?;
        let name = format!("{folder}/{}", entry.file_name().to_string_lossy());
        if entry.file_type()?.is_dir() {
            files.extend(list_files(root, &name)?);
        } else if let Some(metadata) = unless_absent(fs::metadata(entry.path()))? {
            files.insert(name, ListedFile { bytes: metadata.len(), modified: metadata.modified()? });
        }
    }
    Ok(files)
}
