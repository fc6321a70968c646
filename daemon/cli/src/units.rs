//! Parses durations and formats sizes for the command line.

use std::time::Duration;

/// Parses `250ms`, `90s`, `10m`, `10min`, `1h30m` or `7d`. A number without a unit is rejected as ambiguous.
///
/// # Errors
/// A message that lists the accepted forms.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    isochrone_text::parse_millis(text)
        .ok_or_else(|| format!("invalid duration {text:?}: expected a number with a unit (ms, s, m or min, h, d), such as 90s"))
}

/// Formats a size: `512 B`, `1.5 KiB`, `16.0 MiB`.
#[must_use]
pub(crate) fn bytes(count: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if count < 1024 {
        return format!("{count} B");
    }
    #[expect(clippy::cast_precision_loss, reason = "one decimal is shown")]
    let mut amount = count as f64 / 1024.0;
    let mut unit = 0;
    while amount >= 1024.0 && unit + 1 < UNITS.len() {
        amount /= 1024.0;
        unit += 1;
    }
    format!("{amount:.1} {}", UNITS[unit])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(duration("90s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("10min"), Ok(Duration::from_secs(600)));
        assert_eq!(duration("7d"), Ok(Duration::from_secs(7 * 86_400)));
        for wrong in ["90", "", "s", "1.5ms", "-1s", "5 s", "99999999999999999999d", "18446744073709551615d"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn sizes_are_short() {
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(1536), "1.5 KiB");
        assert_eq!(bytes(16 << 20), "16.0 MiB");
        assert!(bytes(u64::MAX).ends_with("PiB"));
    }
}
