//! The form in which the report shows every figure: `median (min to max)`.

use std::fmt;

use crate::servers::sample::median;

#[derive(Debug, Clone, Copy)]
pub(super) struct Spread {
    pub(super) median: f64,
    pub(super) min: f64,
    pub(super) max: f64,
}

impl Spread {
    pub(super) fn of(samples: &[f64]) -> Self {
        let values = || samples.iter().copied();
        Self {
            median: median(values()).unwrap_or_default(),
            min: values().reduce(f64::min).unwrap_or_default(),
            max: values().reduce(f64::max).unwrap_or_default(),
        }
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let decimals = match self.median {
            ..10.0 => 2,
            ..100.0 => 1,
            _ => 0,
        };
        let [median, min, max] = [self.median, self.min, self.max].map(|value| number(value, decimals));
        write!(f, "{median} ({min} to {max})")
    }
}

/// Formats a number with thousands separators.
fn number(value: f64, decimals: usize) -> String {
    let mut text = format!("{value:.decimals$}");
    let mut end = text.find('.').unwrap_or(text.len());
    while end > 3 + usize::from(value < 0.0) {
        end -= 3;
        text.insert(end, ',');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_range_has_the_precision_of_the_median() {
        assert_eq!(Spread::of(&[1_234_567.0, 99.6, 1000.0]).to_string(), "1,000 (100 to 1,234,567)");
        assert_eq!(Spread::of(&[0.414, -100.0, 12.0]).to_string(), "0.41 (-100.00 to 12.00)");
    }
}
