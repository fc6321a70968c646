//! The most requested keys of the last minute, estimated from the node's samples.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use isochrone_ident::Key;
use isochrone_node::KeySample;

use super::hour::{POINT_SECONDS, per_second};
use super::messages::HotKeyRate;

const SAMPLES: usize = 60 / POINT_SECONDS as usize;
const KEYS_REPORTED: usize = 10;
/// A key that was sampled fewer times than this is treated as noise.
const SAMPLED_MIN: u32 = 5;

/// The last minute's samples, newest first, each with the period that it covers.
#[derive(Default)]
pub(super) struct RecentSamples(VecDeque<(KeySample, Duration)>);

impl RecentSamples {
    pub(super) fn add(&mut self, sample: KeySample, took: Duration) {
        self.0.push_front((sample, took));
        self.0.truncate(SAMPLES);
    }

    pub(super) fn hottest(&self) -> Vec<HotKeyRate> {
        let mut tallies: BTreeMap<_, (u32, [f64; 2])> = BTreeMap::new();
        for (sample, _) in &self.0 {
            for request in &sample.requests {
                let (sampled, counts) = tallies.entry((&request.ns, &request.key)).or_default();
                *sampled += 1;
                counts[usize::from(request.is_write)] += sample.weight;
            }
        }
        let took = self.0.iter().map(|(_, took)| *took).sum();
        let rates = tallies.into_iter().filter(|(_, (sampled, _))| *sampled >= SAMPLED_MIN).filter_map(|((ns, key), (_, counts))| {
            let [reads, writes] = counts.map(|count| per_second(count, took));
            Some(HotKeyRate { key: format!("{ns}/{}", Key::from_slice(&key[..key.len().min(Key::BYTES_MAX)]).ok()?), reads, writes })
        });
        let mut hot: Vec<HotKeyRate> = rates.collect();
        hot.sort_by(|a, b| (b.reads + b.writes).total_cmp(&(a.reads + a.writes)));
        hot.truncate(KEYS_REPORTED);
        hot
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::Namespace;
    use isochrone_node::SampledRequest;

    use super::*;

    #[test]
    fn a_key_is_hot_for_a_minute_and_rare_keys_are_ignored() {
        let ns = Namespace::new("data").expect("a name");
        let request =
            |key: u8| SampledRequest { ns: ns.clone(), key: [key.to_ascii_lowercase()].into(), is_write: key.is_ascii_uppercase() };
        let mut recent = RecentSamples::default();
        for keys in ["zzzzzzzzz", "aaaaa", "bbbb", "BB", "cd", "", ""] {
            recent.add(KeySample { weight: 30.0, requests: keys.bytes().map(request).collect() }, Duration::from_secs(10));
        }
        let rate = |key: &str, reads, writes| HotKeyRate { key: key.to_owned(), reads, writes };
        assert_eq!(recent.hottest(), [rate("data/b", 2.0, 1.0), rate("data/a", 2.5, 0.0)]);
    }
}
