//! A bounded map of the most recently written keys.

use std::collections::HashMap;

use foldhash::fast::RandomState;
use isochrone_quorum::KeyName;

/// The maximum number of entries. At least the most recent half of that number is always kept.
const KEYS_MAX: usize = 4096;

/// The latest value of each key, in two generations. When the young generation is full, it replaces the old one.
#[derive(Debug)]
pub(super) struct LatestByKey<T> {
    young: HashMap<KeyName, T, RandomState>,
    old: HashMap<KeyName, T, RandomState>,
}

impl<T> Default for LatestByKey<T> {
    fn default() -> Self {
        Self { young: HashMap::default(), old: HashMap::default() }
    }
}

impl<T> LatestByKey<T> {
    pub(super) fn get(&self, key: &KeyName) -> Option<&T> {
        self.young.get(key).or_else(|| self.old.get(key))
    }

    pub(super) fn put(&mut self, key: &KeyName, value: T) {
        if self.young.len() >= KEYS_MAX / 2 {
            std::mem::swap(&mut self.old, &mut self.young);
            self.young.clear();
        }
        self.young.insert(key.clone(), value);
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{Key, Namespace};

    use super::*;

    #[test]
    fn the_latest_keys_are_kept_within_the_bound() {
        let key = |number: usize| {
            let key = Key::new(number.to_be_bytes().to_vec()).expect("a key");
            KeyName { namespace: Namespace::new("strong").expect("a name"), key }
        };
        let mut latest = LatestByKey::default();
        for number in 0..3 * KEYS_MAX {
            latest.put(&key(number), number);
            latest.put(&key(7), number);
            assert!(latest.young.len() + latest.old.len() <= KEYS_MAX);
            assert_eq!(latest.get(&key(7)), Some(&number));
            let before = number.saturating_sub(KEYS_MAX / 2 - 2);
            assert!(before <= 7 || latest.get(&key(before)) == Some(&before), "{before} of {number}");
        }
        assert_eq!(latest.get(&key(8)), None);
    }
}
