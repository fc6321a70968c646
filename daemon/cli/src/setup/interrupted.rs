//! What an `init` or `join` that was killed leaves behind. The next one moves that aside, and deletes nothing.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::directory::file_failure;
use super::machine::data_entries;
use crate::failure::CommandFailure;
use crate::output::print_notice;
use crate::wall_now;

/// It exists while a set-up runs, which locks it. It holds the path of the data directory.
pub(super) const MARKER: &str = "setup-in-progress";
pub(super) const SET_ASIDE_PREFIX: &str = "interrupted-setup-";

/// Marks a set-up as begun. Keep the file open until it has ended.
pub(super) fn write_marker(dir: &Path, data_dir: &Path) -> io::Result<File> {
    let mut marker = File::create_new(dir.join(MARKER))?;
    marker.lock()?;
    marker.write_all(data_dir.as_os_str().as_bytes())?;
    marker.sync_all()?;
    File::open(dir)?.sync_all()?;
    Ok(marker)
}

pub(super) struct InterruptedSetup {
    dir: PathBuf,
    /// Locked.
    marker: File,
}

impl InterruptedSetup {
    pub(super) fn find(dir: &Path) -> Result<Option<Self>, CommandFailure> {
        let Ok(marker) = File::open(dir.join(MARKER)) else { return Ok(None) };
        if marker.try_lock().is_err() {
            return Err(CommandFailure::failed(format!("another `init` or `join` is writing to {}", dir.display()), "nothing was changed"));
        }
        Ok(Some(Self { dir: dir.to_owned(), marker }))
    }

    /// Moves the files with these names, and the contents of the data directory.
    pub(super) fn set_aside(mut self, names: &[&str]) -> Result<(), CommandFailure> {
        let name = format!("{SET_ASIDE_PREFIX}{}", wall_now().millis());
        let mut data_dir = Vec::new();
        self.marker.read_to_end(&mut data_dir).map_err(|error| file_failure("read", &self.dir.join(MARKER), &error))?;
        let data_dir = PathBuf::from(OsString::from_vec(data_dir));
        move_into(&data_dir.join(&name), &data_entries(&data_dir).unwrap_or_default())?;
        let files: Vec<PathBuf> = names.iter().map(|name| self.dir.join(name)).filter(|path| path.exists()).collect();
        move_into(&self.dir.join(&name), &files)?;
        fs::remove_file(self.dir.join(MARKER)).map_err(|error| file_failure("remove", &self.dir.join(MARKER), &error))
    }
}

fn move_into(folder: &Path, paths: &[PathBuf]) -> Result<(), CommandFailure> {
    if paths.is_empty() {
        return Ok(());
    }
    DirBuilder::new().mode(0o700).create(folder).map_err(|error| file_failure("create", folder, &error))?;
    for path in paths {
        fs::rename(path, folder.join(path.file_name().unwrap_or_default())).map_err(|error| file_failure("move", path, &error))?;
    }
    print_notice(&format!("an earlier set-up was interrupted; its files are now in {}, which you can delete", folder.display()));
    Ok(())
}
