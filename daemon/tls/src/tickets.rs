//! Session tickets that every daemon can decrypt.
//!
//! Each hour has its own random key. Daemons create the keys for this hour and the next, exchange them, and encrypt with the oldest key of
//! the current hour. Keys exist only in memory, so a disk or a later compromise reveals no earlier session.

use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use isochrone_ident::lock;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use rustls::server::ProducesTickets;
use serde::{Deserialize, Serialize};

const PERIOD_SECONDS: i64 = 3600;
/// For how many periods after its own a key still decrypts.
const PERIODS_KEPT: i64 = 6;
/// A period has several keys after a restart or a network partition.
const KEYS_PER_PERIOD_MAX: usize = 4;
const NAME_BYTES: usize = 16;

/// A ticket key as daemons exchange it. The order of the fields is the order of preference.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TicketKey {
    period: i64,
    created: i64,
    secret: [u8; 32],
}

struct TicketCipher {
    /// Starts each ticket, and selects the key.
    name: [u8; NAME_BYTES],
    key: LessSafeKey,
}

impl TicketCipher {
    fn of(key: &TicketKey) -> Option<Self> {
        let name = *digest(&SHA256, &key.secret).as_ref().first_chunk()?;
        Some(Self { name, key: LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key.secret).ok()?) })
    }
}

/// A daemon's ticket keys.
pub struct TicketKeys {
    keys: Mutex<Vec<TicketKey>>,
    /// The first one encrypts.
    ciphers: ArcSwap<Vec<TicketCipher>>,
}

impl TicketKeys {
    pub(crate) fn new(now: i64) -> Self {
        let keys = Self { keys: Mutex::default(), ciphers: ArcSwap::default() };
        keys.merge(Vec::new(), now);
        keys
    }

    /// Adds another daemon's keys, drops old ones and creates missing ones. Returns all keys. Call it every few seconds.
    pub fn merge(&self, others: Vec<TicketKey>, now: i64) -> Vec<TicketKey> {
        let (mut keys, period) = (lock(&self.keys), now / PERIOD_SECONDS);
        keys.extend(others);
        keys.retain(|key| (period - PERIODS_KEPT..=period + 1).contains(&key.period));
        for period in [period, period + 1] {
            let mut secret = [0; 32];
            if keys.iter().all(|key| key.period != period) && SystemRandom::new().fill(&mut secret).is_ok() {
                keys.push(TicketKey { period, created: now, secret });
            }
        }
        keys.sort();
        keys.dedup();
        let periods = keys.chunk_by(|one, other| one.period == other.period);
        *keys = periods.flat_map(|keys| keys.iter().take(KEYS_PER_PERIOD_MAX)).cloned().collect();
        let (earlier, current) = keys.split_at(keys.partition_point(|key| key.period < period));
        self.ciphers.store(Arc::new(current.iter().chain(earlier).filter_map(TicketCipher::of).collect()));
        keys.clone()
    }
}

impl ProducesTickets for TicketKeys {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        (PERIODS_KEPT * PERIOD_SECONDS) as u32
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        let (ciphers, mut nonce) = (self.ciphers.load(), [0; NONCE_LEN]);
        let cipher = ciphers.first()?;
        SystemRandom::new().fill(&mut nonce).ok()?;
        let mut sealed = plain.to_vec();
        cipher.key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut sealed).ok()?;
        Some([&cipher.name[..], &nonce, &sealed].concat())
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let (name, rest) = ticket.split_first_chunk::<NAME_BYTES>()?;
        let (nonce, sealed) = rest.split_first_chunk()?;
        let (ciphers, mut sealed) = (self.ciphers.load(), sealed.to_vec());
        let cipher = ciphers.iter().find(|cipher| cipher.name == *name)?;
        cipher.key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut sealed).ok().map(|plain| plain.to_vec())
    }
}

impl std::fmt::Debug for TicketKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TicketKeys")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_works_at_another_daemon_after_an_exchange_and_until_its_key_is_dropped() {
        let (old, new) = (TicketKeys::new(10), TicketKeys::new(20));
        let resumes = |from: &TicketKeys, at: &TicketKeys| at.decrypt(&from.encrypt(b"session").expect("a ticket")).is_some();
        assert!(!resumes(&old, &new) && resumes(&new, &new));
        new.merge(old.merge(Vec::new(), 30), 30);
        assert!(resumes(&old, &new) && resumes(&new, &old), "both encrypt with the older key");
        let ticket = old.encrypt(b"session").expect("a ticket");
        old.merge(Vec::new(), PERIOD_SECONDS);
        assert!(resumes(&old, &new), "the next key is known in advance");
        assert_ne!(old.encrypt(b"session").expect("a ticket")[..NAME_BYTES], ticket[..NAME_BYTES]);
        old.merge(Vec::new(), 7 * PERIOD_SECONDS - 1);
        assert_eq!(old.decrypt(&ticket).as_deref(), Some(&b"session"[..]));
        assert!((0..ticket.len()).all(|length| old.decrypt(&ticket[..length]).is_none()));
        old.merge(Vec::new(), 7 * PERIOD_SECONDS);
        assert_eq!(old.decrypt(&ticket), None);
    }
}
