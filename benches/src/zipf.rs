//! Keys that are not equally popular: the one of rank r is asked for in proportion to 1 / r^skew (Zipf).
//!
//! Drawn in constant time after Gray and others, "Quickly generating billion-record synthetic databases" (SIGMOD 1994), as YCSB does.

use rand::RngExt;

/// A prime above any count of keys that is used, so that popular keys lie all over the key space rather than side by side.
const STRIDE: u64 = 2_654_435_761;

/// How popular each of the keys from 0 on is.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Zipf {
    keys: u64,
    skew: f64,
    /// The sum of all keys' weights, where the first one's is 1.
    sum: f64,
    eta: f64,
}

impl Zipf {
    /// So many keys, at least one; a skew between 0 (all alike) and 1, both excluded. Takes time in proportion to the keys.
    #[must_use]
    pub fn new(keys: u64, skew: f64) -> Self {
        let weights = |count: u64| (1..=count).map(|rank| (rank as f64).powf(-skew)).sum::<f64>();
        let sum = weights(keys);
        let eta = (1.0 - (2.0 / keys as f64).powf(1.0 - skew)) / (1.0 - weights(2) / sum);
        Self { keys, skew, sum, eta }
    }

    /// A key at random.
    pub fn sample(&self, random: &mut impl RngExt) -> u64 {
        self.rank(random.random()) * STRIDE % self.keys
    }

    /// The rank, from 0 on, of a draw between 0 and 1.
    fn rank(&self, draw: f64) -> u64 {
        let weight = draw * self.sum;
        if weight < 1.0 {
            return 0;
        }
        if weight < 1.0 + 0.5_f64.powf(self.skew) {
            return 1.min(self.keys - 1);
        }
        let share = (self.eta * draw - self.eta + 1.0).powf(1.0 / (1.0 - self.skew));
        ((self.keys as f64 * share) as u64).min(self.keys - 1)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    #[test]
    fn few_keys_take_most_requests_and_none_is_out_of_range() {
        let (zipf, mut random) = (Zipf::new(10_000, 0.99), SmallRng::seed_from_u64(1));
        let mut seen = vec![0_u32; 10_000];
        (0..100_000).for_each(|_| seen[zipf.sample(&mut random) as usize] += 1);
        seen.sort_unstable_by(|a, b| b.cmp(a));
        let first = f64::from(seen[0]) / 100_000.0;
        assert!((first - 1.0 / zipf.sum).abs() < 0.01, "{first}");
        let hundred: u32 = seen[..100].iter().sum();
        assert!((45_000..65_000).contains(&hundred), "{hundred}");
    }

    #[test]
    fn one_key_and_two_are_enough() {
        let mut random = SmallRng::seed_from_u64(1);
        for keys in 1..4 {
            let zipf = Zipf::new(keys, 0.99);
            assert!((0..1000).all(|_| zipf.sample(&mut random) < keys));
        }
    }
}
