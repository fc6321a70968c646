//! Maps keys to paths under a directory. Rejects a key if its path could escape the directory or would not map back to the same key.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::super::address::os_string;

/// Why a key cannot be a file's path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum UnsafeKey {
    /// It starts with a slash.
    #[error("it starts with a slash, which would lead out of the directory")]
    Absolute,
    /// It has a `.` or `..` component.
    #[error("it has a `.` or `..` component, which could lead out of the directory")]
    Dots,
    /// Two slashes in a row, or one at the end: another key would have the same path.
    #[error("it has an empty component (two slashes in a row, or one at the end), which is not a valid file name")]
    EmptyPart,
    /// A NUL byte.
    #[error("it has a NUL byte, which is not allowed in a file name")]
    Nul,
    /// A component that is too long for file systems.
    #[error("it has a component of more than 255 bytes, which is too long for a file name")]
    LongPart,
}

/// Converts a key, with its prefix already removed, to a relative path.
///
/// # Errors
/// See [`UnsafeKey`].
pub(super) fn relative_path(key: &[u8]) -> Result<PathBuf, UnsafeKey> {
    if key.first() == Some(&b'/') {
        return Err(UnsafeKey::Absolute);
    }
    if key.contains(&0) {
        return Err(UnsafeKey::Nul);
    }
    let mut path = PathBuf::new();
    for part in key.split(|&b| b == b'/') {
        match part {
            b"" => return Err(UnsafeKey::EmptyPart),
            b"." | b".." => return Err(UnsafeKey::Dots),
            part if part.len() > 255 => return Err(UnsafeKey::LongPart),
            part => path.push(os_string(part)),
        }
    }
    Ok(path)
}

/// Creates the parent directories of `relative` under `root`. Does not follow symlinks, because they could lead out of `root`.
///
/// # Errors
/// Fails if a parent exists but is not a directory, or cannot be created.
pub(super) fn make_parents(root: &Path, relative: &Path) -> io::Result<()> {
    let mut path = root.to_path_buf();
    for part in relative.parent().into_iter().flat_map(Path::components) {
        path.push(part);
        if let Err(error) = fs::create_dir(&path) {
            let exists = error.kind() == io::ErrorKind::AlreadyExists;
            if !(exists && fs::symlink_metadata(&path)?.is_dir()) {
                let text = format!("{} exists and is not a directory", path.display());
                return Err(if exists { io::Error::new(io::ErrorKind::NotADirectory, text) } else { error });
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_could_escape_are_refused() {
        assert_eq!(relative_path(b"/etc/passwd"), Err(UnsafeKey::Absolute));
        assert_eq!(relative_path(b"../x"), Err(UnsafeKey::Dots));
        assert_eq!(relative_path(b"a/../../x"), Err(UnsafeKey::Dots));
        assert_eq!(relative_path(b"a/."), Err(UnsafeKey::Dots));
        assert_eq!(relative_path(b"a//b"), Err(UnsafeKey::EmptyPart));
        assert_eq!(relative_path(b"a/"), Err(UnsafeKey::EmptyPart));
        assert_eq!(relative_path(b""), Err(UnsafeKey::EmptyPart));
        assert_eq!(relative_path(b"a\0b"), Err(UnsafeKey::Nul));
        assert_eq!(relative_path(&[b'x'; 256]), Err(UnsafeKey::LongPart));
        assert_eq!(relative_path(b"a/..b/c.."), Ok(PathBuf::from("a/..b/c..")));
    }

    proptest::proptest! {
        #[test]
        fn no_key_leads_out_and_each_path_is_read_back_as_its_key(key: Vec<u8>) {
            use std::os::unix::ffi::OsStrExt;
            if let Ok(path) = relative_path(&key) {
                proptest::prop_assert_eq!(path.as_os_str().as_bytes(), &key[..]);
                proptest::prop_assert!(path.components().all(|part| matches!(part, std::path::Component::Normal(_))));
            }
        }
    }

    #[test]
    fn a_link_in_the_way_is_not_followed() {
        let outside = tempfile::tempdir().expect("a directory");
        let dir = tempfile::tempdir().expect("a directory");
        std::os::unix::fs::symlink(outside.path(), dir.path().join("a")).expect("linked");
        fs::write(dir.path().join("f"), "").expect("written");
        assert!(make_parents(dir.path(), Path::new("a/b/c")).is_err());
        assert!(make_parents(dir.path(), Path::new("f/c")).is_err());
        assert!(fs::read_dir(outside.path()).expect("read").next().is_none());
        assert!(make_parents(dir.path(), Path::new("x/y/z")).is_ok());
        assert!(make_parents(dir.path(), Path::new("x/y/z")).is_ok());
        assert!(dir.path().join("x/y").is_dir());
    }
}
