//! Seals private keys before they are stored (rule A4).
//!
//! Seal keys never enter the cluster's store. Members hand them to each other over their authenticated connections, and each keeps them on
//! its own [`Disk`]. A sealed value names its key, so daemons that created keys at the same time simply end up with several.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use isochrone_ident::lock;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::messages::{PeerMessage, encode};
use crate::{Cluster, Disk, StoreError};

const KEYS_MAX: usize = 1024;
/// The shortest time between two searches for a missing key.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// A key that no reachable member has had for this long counts as lost. What it sealed is ordered again.
const LOST_AFTER: Duration = Duration::from_secs(60);

/// An encrypted value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sealed {
    key_id: String,
    /// The nonce and the ciphertext, in base64.
    data: String,
}

pub(crate) struct KeyRing {
    /// By id.
    keys: Mutex<BTreeMap<String, [u8; 32]>>,
    /// For each missing key: the first and the last search.
    searches: tokio::sync::Mutex<BTreeMap<String, (Instant, Instant)>>,
    /// Held while the keys are written, so that an older set cannot replace a newer one.
    saving: tokio::sync::Mutex<()>,
    cluster: Arc<dyn Cluster>,
    disk: Arc<dyn Disk>,
}

fn id_of(key: &[u8; 32]) -> String {
    digest(&SHA256, key).as_ref()[..16].iter().map(|byte| format!("{byte:02x}")).collect()
}

fn cipher(key: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("the key has 32 bytes"))
}

fn random<const N: usize>() -> Result<[u8; N], StoreError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| StoreError::Unavailable("the system's random number generator failed".to_owned()))?;
    Ok(bytes)
}

impl KeyRing {
    pub(crate) fn new(saved: Vec<[u8; 32]>, cluster: Arc<dyn Cluster>, disk: Arc<dyn Disk>) -> Self {
        let keys = Mutex::new(saved.into_iter().map(|key| (id_of(&key), key)).collect());
        Self { keys, searches: tokio::sync::Mutex::default(), saving: tokio::sync::Mutex::default(), cluster, disk }
    }

    fn all(&self) -> Vec<[u8; 32]> {
        lock(&self.keys).values().copied().collect()
    }

    /// Adds keys, and returns all of them once they are on disk.
    pub(crate) async fn merge(&self, others: Vec<[u8; 32]>) -> Vec<[u8; 32]> {
        let _saving = self.saving.lock().await;
        let before = lock(&self.keys).len();
        for key in others {
            let mut keys = lock(&self.keys);
            if keys.len() < KEYS_MAX {
                keys.insert(id_of(&key), key);
            }
        }
        let all = self.all();
        if all.len() > before {
            self.disk.save_seal_keys(all.clone()).await;
        }
        all
    }

    async fn exchange(&self) {
        let responses = self.cluster.broadcast(encode(&PeerMessage::SealKeys { keys: self.all() })).await;
        self.merge(responses.iter().flat_map(|response| serde_json::from_slice::<Vec<[u8; 32]>>(response)).flatten().collect()).await;
    }

    /// Encrypts a value with a key that all reachable members have. It opens only with the same `purpose`.
    pub(crate) async fn seal(&self, purpose: &str, value: &[u8]) -> Result<Sealed, StoreError> {
        if lock(&self.keys).is_empty() {
            self.exchange().await;
        }
        let known = self.all().first().copied();
        let key = known.map_or_else(random, Ok)?;
        self.merge(vec![key]).await;
        self.exchange().await;
        let (nonce, mut data) = (random::<NONCE_LEN>()?, value.to_vec());
        let sealed = cipher(&key).seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(purpose), &mut data);
        sealed.map_err(|_| StoreError::Unavailable("a key could not be sealed".to_owned()))?;
        Ok(Sealed { key_id: id_of(&key), data: STANDARD.encode([&nonce[..], &data].concat()) })
    }

    /// Decrypts a value with the keys at hand.
    pub(crate) fn open_here(&self, purpose: &str, sealed: &Sealed) -> Option<Vec<u8>> {
        let (key, mut data) = (*lock(&self.keys).get(&sealed.key_id)?, STANDARD.decode(&sealed.data).ok()?);
        let (nonce, data) = data.split_first_chunk_mut()?;
        cipher(&key).open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(purpose), data).ok().map(|value| value.to_vec())
    }

    /// Decrypts a value, and gets its key from the other members if necessary. `None` means that the value is lost.
    pub(crate) async fn open(&self, purpose: &str, sealed: &Sealed) -> Result<Option<Vec<u8>>, StoreError> {
        let has_key = || lock(&self.keys).contains_key(&sealed.key_id);
        if !has_key() {
            let (mut searches, now) = (self.searches.lock().await, Instant::now());
            let last = searches.get(&sealed.key_id).copied();
            if !has_key() && last.is_none_or(|(_, last)| now >= last + SEARCH_INTERVAL) {
                self.exchange().await;
                searches.insert(sealed.key_id.clone(), (last.map_or(now, |(first, _)| first), now));
            }
            if !has_key() && last.is_none_or(|(first, _)| now < first + LOST_AFTER) {
                return Err(StoreError::Unavailable("no reachable daemon has the key that seals the private keys".to_owned()));
            }
        }
        Ok(self.open_here(purpose, sealed))
    }
}
