//! Notices eventual keys that clients use as locks, for `isochrone doctor`. Such a lock can have a holder in every region.
//!
//! A key is *claimed* when it is created on condition that it was missing. Caches do that too. So the keys of a pattern count as locks only
//! if their name says so, or if most of them are removed again soon.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use isochrone_command::internal::LockPatterns;
use isochrone_ident::{Key, Namespace, lock};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::RedisPath;

const LOCK_WORDS: [&str; 7] = ["lock", "locks", "redlock", "mutex", "semaphore", "lease", "leader"];
/// A longer word is taken for an id, like one with a digit.
const WORD_BYTES_MAX: usize = 19;
const PATTERNS_MAX: usize = 256;
const CLAIMS_MAX: usize = 4096;
/// A removal is a release if it comes in the period of its claim, or in the next.
const PERIOD_MS: i64 = 30_000;
const RELEASES_MIN: u64 = 3;

struct PatternUsage {
    has_lock_word: bool,
    claims: u64,
    releases: u64,
    /// It shows whether `strong_keys` covers the pattern by now, and is not reported.
    example: Vec<u8>,
}

impl PatternUsage {
    const fn is_lock(&self) -> bool {
        self.has_lock_word || (self.releases >= RELEASES_MIN && self.releases > self.claims / 2)
    }
}

pub(super) struct LockKeys {
    /// Recent claims, each as its key's hash plus its period. A later one may take its place. Deletes of other keys need no lock.
    claims: Box<[AtomicU64]>,
    patterns: Mutex<BTreeMap<(Namespace, String), PatternUsage>>,
}

impl Default for LockKeys {
    fn default() -> Self {
        Self { claims: (0..CLAIMS_MAX).map(|_| AtomicU64::new(0)).collect(), patterns: Mutex::default() }
    }
}

impl LockKeys {
    /// Where a claim of the key is recorded, and as what.
    fn claim_of(&self, ns: &Namespace, key: &[u8], now_ms: i64) -> (&AtomicU64, u64) {
        let hash = xxh3_64_with_seed(key, xxh3_64(ns.as_str().as_bytes()));
        (&self.claims[hash as usize % CLAIMS_MAX], hash.wrapping_add_signed(now_ms / PERIOD_MS))
    }

    fn claim(&self, ns: &Namespace, key: &[u8], now_ms: i64) {
        let (place, claim) = self.claim_of(ns, key, now_ms);
        place.store(claim, Ordering::Relaxed);
        let (pattern, has_lock_word) = pattern_of(key);
        let mut patterns = lock(&self.patterns);
        if patterns.len() == PATTERNS_MAX {
            let locks = std::mem::take(&mut *patterns).into_iter().filter(|(_, usage)| usage.is_lock());
            *patterns = locks.take(PATTERNS_MAX / 2).collect();
        }
        let unused = || PatternUsage { has_lock_word, claims: 0, releases: 0, example: key.to_vec() };
        patterns.entry((ns.clone(), pattern)).or_insert_with(unused).claims += 1;
    }

    pub(super) fn record_removal(&self, ns: &Namespace, key: &[u8], now_ms: i64) {
        let (place, claim) = self.claim_of(ns, key, now_ms);
        if claim.wrapping_sub(place.load(Ordering::Relaxed)) > 1 {
            return;
        }
        place.store(0, Ordering::Relaxed);
        if let Some(usage) = lock(&self.patterns).get_mut(&(ns.clone(), pattern_of(key).0)) {
            usage.releases += 1;
        }
    }
}

fn is_lock_word(word: &[u8]) -> bool {
    LOCK_WORDS.iter().any(|known| word.eq_ignore_ascii_case(known.as_bytes())) || (word.ends_with(b"Lock") && is_literal(word))
}

/// Whether a word or separator is probably the same in similar keys, and needs no escape.
fn is_literal(part: &[u8]) -> bool {
    part.len() <= WORD_BYTES_MAX && part.iter().all(|byte| byte.is_ascii_alphabetic() || b":_-./|{}#@=".contains(byte))
}

/// A glob pattern that matches the key and its like, and whether it has a lock word. It leaves out ids, which may be secrets.
fn pattern_of(key: &[u8]) -> (String, bool) {
    let mut parts: Vec<&[u8]> = key.chunk_by(|left, right| left.is_ascii_alphanumeric() && right.is_ascii_alphanumeric()).collect();
    let lock_word = parts.iter().position(|part| is_lock_word(part));
    if let Some(word) = lock_word {
        // The name of what is locked follows the word, or else is between the key's prefix and the word.
        let prefix = parts.iter().position(|part| *part == b":").map_or(word, |colon| colon + 1);
        let name = if word + 2 < parts.len() { word + 2..parts.len() } else { prefix..word.saturating_sub(1) };
        if !name.is_empty() {
            parts.splice(name, [&b"*"[..]]);
        }
    }
    // An id of several parts, such as a UUID, may have some without a digit.
    let is_id_part = |part: &[u8]| !is_literal(part) || part.iter().all(|byte| byte.is_ascii_hexdigit() || b"-.".contains(byte));
    let mut pattern = String::new();
    for run in parts.chunk_by(|left, right| is_id_part(left) && is_id_part(right)) {
        let Some(first) = run.iter().position(|part| !is_literal(part)) else {
            pattern.extend(run.concat().into_iter().map(char::from));
            continue;
        };
        let separator = |part: &[u8]| matches!(part, b"-" | b".").then(|| char::from(part[0]));
        pattern.extend(run[..first].first().copied().and_then(separator));
        pattern.push('*');
        pattern.extend(run.last().copied().and_then(separator));
    }
    if !pattern.contains(|character: char| character.is_ascii_alphabetic()) {
        // It would match nearly every key.
        pattern = "?".repeat(key.len());
    }
    (pattern, lock_word.is_some())
}

impl RedisPath {
    pub(super) fn record_claim(&self, ns: &Namespace, key: &[u8], now_ms: i64) {
        let view = self.local.view.load();
        let has_other_regions = view.members.len() > view.neighbours.len() + 1;
        if has_other_regions && !view.is_strong(ns) && key.len() <= Key::BYTES_MAX {
            self.state.lock_keys.claim(ns, key, now_ms);
        }
    }

    /// The locks that are still eventual keys.
    pub(crate) fn lock_patterns(&self) -> Vec<LockPatterns> {
        let view = self.local.view.load();
        let mut found = BTreeMap::new();
        for ((ns, pattern), usage) in lock(&self.state.lock_keys.patterns).iter().filter(|(_, usage)| usage.is_lock()) {
            let database = view.redis_databases.iter().find(|database| database.namespace == *ns);
            let is_eventual = database.map_or(view.redis_databases.is_empty(), |database| database.namespace_of(&usage.example) == ns);
            if !is_eventual {
                continue;
            }
            let strong_keys = database.iter().flat_map(|database| &database.strong_keys).flat_map(|(_, patterns)| patterns);
            let strong_keys = strong_keys.map(|pattern| String::from_utf8_lossy(pattern).into_owned()).collect();
            let empty = LockPatterns { namespace: ns.to_string(), patterns: Vec::new(), strong_keys };
            found.entry(ns.clone()).or_insert(empty).patterns.push(pattern.clone());
        }
        found.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use isochrone_redis::glob_matches;

    use super::*;

    #[test]
    fn a_pattern_matches_its_key_and_has_no_id() {
        for (key, pattern, has_lock_word) in [
            ("PHPREDIS_SESSION:qkzmvhtr,-Abx_LOCK", "PHPREDIS_SESSION:*_LOCK", true),
            (":1:lock:daily report", ":*:lock:*", true),
            ("lock", "lock", true),
            ("orderLock-7", "orderLock-*", true),
            ("block:7:clock", "block:*:clock", false),
            ("job-550e8400-abcd-41d4-a716-abcdefabcdef.run", "job-*.run", false),
            ("tag[\"\u{e9}\\\n]x", "tag*x", false),
            ("12:34", "?????", false),
        ] {
            assert_eq!(pattern_of(key.as_bytes()), (pattern.to_owned(), has_lock_word));
            assert!(glob_matches(pattern.as_bytes(), key.as_bytes()), "{key}");
        }
    }

    #[test]
    fn keys_that_are_released_soon_are_locks_and_cached_entries_are_not() {
        let ns = Namespace::new("cache").expect("a name");
        let keys = LockKeys::default();
        for number in 0..20 {
            for (name, removed_ms) in [("order", Some(20_000)), ("page", Some(90_000)), ("post", (number < 5).then_some(1))] {
                let key = format!("{name}:{number}");
                keys.claim(&ns, key.as_bytes(), 15_000);
                if let Some(ms) = removed_ms {
                    keys.record_removal(&ns, key.as_bytes(), 15_000 + ms);
                }
            }
        }
        for length in 1..1000 {
            keys.claim(&ns, "x:".repeat(length).as_bytes(), 0);
        }
        let patterns = lock(&keys.patterns);
        assert!(patterns.len() <= PATTERNS_MAX);
        assert_eq!(Vec::from_iter(patterns.iter().filter(|(_, usage)| usage.is_lock()).map(|((_, pattern), _)| pattern)), ["order:*"]);
    }
}
