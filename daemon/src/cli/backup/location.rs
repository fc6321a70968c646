//! Where backups lie: a directory or a bucket. A file appears whole and durably, and is never changed.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt};

use super::args::BucketArgs;
use crate::cli::failure::{CommandFailure, ExitReason};

/// Files by names such as `backups/ID.json`. A directory is read and written on the command's own thread.
pub(super) struct BackupLocation {
    /// As it was typed.
    pub(super) root: PathBuf,
    bucket: Option<PrefixStore<AmazonS3>>,
}

impl BackupLocation {
    pub(super) fn open(root: &Path, args: &BucketArgs) -> Result<Self, CommandFailure> {
        let wrong = |detail: String| CommandFailure::new(ExitReason::Usage, format!("cannot use {}", root.display()), detail);
        let bucket = match root.to_str().and_then(|text| text.trim().split_once(":/")) {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") && rest.starts_with('/') => {
                let (name, prefix) = rest[1..].split_once('/').unwrap_or((&rest[1..], ""));
                let prefix = object_store::path::Path::parse(prefix).map_err(|error| wrong(error.to_string()))?;
                Some(PrefixStore::new(super::bucket::client(AmazonS3Builder::from_env(), name, args)?, prefix))
            }
            None if args.s3_endpoint.is_none() => None,
            _ => return Err(wrong("a location is a directory's path, or s3://BUCKET/PREFIX with its server in --s3-endpoint".to_owned())),
        };
        Ok(Self { root: root.to_owned(), bucket })
    }

    fn failure(&self, doing: &str, name: &str, error: impl Into<io::Error>) -> CommandFailure {
        CommandFailure::file(doing, &self.root.join(name), &error.into())
    }

    pub(super) fn damaged(&self, name: &str, detail: impl Into<String>) -> CommandFailure {
        CommandFailure::failed(format!("{} is damaged", self.root.join(name).display()), detail)
    }

    pub(super) async fn read(&self, name: &str) -> Result<Bytes, CommandFailure> {
        match &self.bucket {
            Some(bucket) => {
                async { bucket.get(&name.into()).await?.bytes().await }.await.map_err(|error| self.failure("read", name, error))
            }
            None => fs::read(self.root.join(name)).map(Bytes::from).map_err(|error| self.failure("read", name, error)),
        }
    }

    pub(super) async fn write(&self, name: &str, bytes: Vec<u8>) -> Result<(), CommandFailure> {
        match &self.bucket {
            Some(bucket) => bucket.put(&name.into(), bytes.into()).await.map(drop).map_err(|error| self.failure("write", name, error)),
            None => write_file(&self.root.join(name), &bytes).map_err(|error| self.failure("write", name, error)),
        }
    }

    pub(super) async fn delete(&self, name: &str) -> Result<(), CommandFailure> {
        if let Some(bucket) = &self.bucket {
            return bucket.delete(&name.into()).await.map_err(|error| self.failure("delete", name, error));
        }
        let path = self.root.join(name);
        fs::remove_file(&path).map_err(|error| self.failure("delete", name, error))?;
        // It fails while other files are left.
        let _ = path.parent().map(fs::remove_dir);
        Ok(())
    }

    /// The names of all files beneath a folder, which may be absent.
    pub(super) async fn list(&self, folder: &str) -> Result<BTreeSet<String>, CommandFailure> {
        let Some(bucket) = &self.bucket else { return list_files(&self.root, folder).map_err(|error| self.failure("list", folder, error)) };
        let names = bucket.list(Some(&folder.into())).map_ok(|file| file.location.to_string());
        names.try_collect().await.map_err(|error| self.failure("list", folder, error))
    }
}

/// Readable by the owner alone.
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

fn list_files(root: &Path, folder: &str) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    let entries = match fs::read_dir(root.join(folder)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(names),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = format!("{folder}/{}", entry.file_name().to_string_lossy());
        names.extend(if entry.file_type()?.is_dir() { list_files(root, &name)? } else { [name].into() });
    }
    Ok(names)
}
