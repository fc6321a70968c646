//! `certificates/` in the data directory: a copy of each name's record, and the seal keys.
//!
//! The seal keys are encrypted with a key derived from `peer.key`, so a copy of the data directory alone reveals no private key (rule A4).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_acme::Disk;
use isochrone_gossip::certs::write_secret;
use isochrone_ident::lock;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use sha2::{Digest, Sha256};

const SEAL_KEYS: &str = "seal-keys";
/// The start of that file, and of what its key is derived from.
const FORMAT: &[u8] = b"isochrone seal keys 1\n";
const PEER_KEY_CHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(super) struct CertificateDirectory {
    path: PathBuf,
    peer_key: PathBuf,
    saved: Arc<Mutex<SavedKeys>>,
}

#[derive(Default)]
struct SavedKeys {
    keys: Vec<[u8; 32]>,
    /// What the file is encrypted with. `None` if it is not up to date.
    file_key: Option<[u8; 32]>,
}

fn cipher(key: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("the key has 32 bytes"))
}

impl CertificateDirectory {
    pub(super) fn new(data_dir: &Path, peer_key: PathBuf) -> Self {
        Self { path: data_dir.join("certificates"), peer_key, saved: Arc::default() }
    }

    /// Independent of how the PEM file is formatted.
    fn file_key(&self) -> io::Result<[u8; 32]> {
        let key = isochrone_pem::private_key(&std::fs::read(&self.peer_key)?).map_err(|fault| io::Error::other(fault.to_string()))?;
        Ok(Sha256::new().chain_update(FORMAT).chain_update(key.secret_der()).finalize().into())
    }

    pub(super) fn read_records(&self) -> Vec<Bytes> {
        let paths = std::fs::read_dir(&self.path).into_iter().flatten().flatten().map(|entry| entry.path());
        paths.filter(|path| path.extension().is_some_and(|end| end == "json")).flat_map(std::fs::read).map(Bytes::from).collect()
    }

    pub(super) fn read_seal_keys(&self) -> Vec<[u8; 32]> {
        let (Ok(mut bytes), Ok(file_key)) = (std::fs::read(self.path.join(SEAL_KEYS)), self.file_key()) else { return Vec::new() };
        let parts = bytes.get_mut(FORMAT.len()..).and_then(<[u8]>::split_first_chunk_mut);
        let opened =
            parts.and_then(|(nonce, data)| cipher(&file_key).open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), data).ok());
        let Some(keys) = opened.map(|plain| plain.as_chunks().0.to_vec()) else {
            tracing::warn!(
                "the saved certificates cannot be decrypted with this `peer.key`; they are fetched from the cluster, or ordered again"
            );
            return Vec::new();
        };
        *lock(&self.saved) = SavedKeys { keys: keys.clone(), file_key: Some(file_key) };
        keys
    }

    /// Writes the seal keys if they, or `peer.key`, have changed.
    fn write_seal_keys(&self) -> io::Result<()> {
        let mut saved = lock(&self.saved);
        let (file_key, mut nonce, mut data) = (self.file_key()?, [0; NONCE_LEN], saved.keys.concat());
        if saved.file_key != Some(file_key) {
            let failed = |_| io::Error::other("encryption failed");
            SystemRandom::new().fill(&mut nonce).map_err(failed)?;
            cipher(&file_key).seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut data).map_err(failed)?;
            self.write(SEAL_KEYS, &[FORMAT, &nonce, &data].concat())?;
            saved.file_key = Some(file_key);
        }
        Ok(())
    }

    fn write(&self, file: &str, bytes: &[u8]) -> io::Result<()> {
        if !self.path.exists() {
            std::fs::create_dir_all(&self.path)?;
            std::fs::File::open(self.path.join(".."))?.sync_all()?;
        }
        write_secret(&self.path.join(file), bytes)
    }

    /// Encrypts the seal keys again when an operator replaces `peer.key`, or after a write has failed. Never returns.
    pub(super) async fn follow_peer_key(self: Arc<Self>) {
        loop {
            tokio::time::sleep(PEER_KEY_CHECK_INTERVAL).await;
            if !lock(&self.saved).keys.is_empty() {
                self.run(Self::write_seal_keys).await;
            }
        }
    }

    fn run(&self, work: impl FnOnce(&Self) -> io::Result<()> + Send + 'static) -> BoxFuture<'_, ()> {
        let directory = self.clone();
        Box::pin(async move {
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || work(&directory)).await {
                tracing::warn!(%error, directory = %self.path.display(), "cannot save certificates; after a restart they must be fetched from the cluster");
            }
        })
    }
}

impl Disk for CertificateDirectory {
    fn save_record(&self, name: &str, record: Option<Bytes>) -> BoxFuture<'_, ()> {
        // A name can be too long for a file.
        let file: String = Sha256::digest(name).iter().take(16).map(|byte| format!("{byte:02x}")).chain([".json".to_owned()]).collect();
        self.run(move |directory| match record {
            Some(record) => directory.write(&file, &record),
            None => std::fs::remove_file(directory.path.join(file))
                .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) }),
        })
    }

    fn save_seal_keys(&self, keys: Vec<[u8; 32]>) -> BoxFuture<'_, ()> {
        self.run(|directory| {
            *lock(&directory.saved) = SavedKeys { keys, file_key: None };
            directory.write_seal_keys()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a4_seal_keys_open_only_with_the_peer_key_and_follow_its_replacement() {
        let root = tempfile::tempdir().expect("a directory");
        let new_peer_key =
            || std::fs::write(root.path().join("key"), rcgen::KeyPair::generate().expect("a key").serialize_pem()).expect("written");
        let open = || CertificateDirectory::new(root.path(), root.path().join("key"));
        new_peer_key();
        let running = open();
        running.save_seal_keys(vec![[7; 32], [8; 32]]).await;
        running.save_record(&"a".repeat(253), Some("record".into())).await;
        assert_eq!((open().read_seal_keys(), open().read_records()), (vec![[7; 32], [8; 32]], vec![Bytes::from("record")]));
        let file = std::fs::read(root.path().join("certificates/seal-keys")).expect("written");
        assert!(file.starts_with(FORMAT) && !file.windows(8).any(|bytes| bytes == [7; 8]));
        new_peer_key();
        assert!(open().read_seal_keys().is_empty());
        running.write_seal_keys().expect("written");
        assert_eq!(open().read_seal_keys().len(), 2);
    }
}
