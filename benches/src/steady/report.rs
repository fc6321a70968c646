//! The table of results.

use crate::table::{Table, verdict};

/// What Isochrone's figure should be.
#[derive(Debug, Clone, Copy)]
pub(super) enum Target {
    None,
    AtMost(f64),
    AtLeast(f64),
}

pub(super) struct Report {
    pub(super) table: Table,
}

impl Report {
    pub(super) fn new(valkey_version: &str) -> Self {
        let title = format!("In steady state, beside Valkey {valkey_version}");
        Self { table: Table::new(title, &["what", "Isochrone", "other", "ratio", "target", "met"]) }
    }

    /// Adds Isochrone's figure and the other server's.
    pub(super) fn add(&mut self, label: impl Into<String>, [ours, theirs]: [f64; 2], target: Target) {
        let ratio = if theirs > 0.0 { figure(ours / theirs) } else { String::new() };
        let (target, met) = match target {
            Target::None => (String::new(), ""),
            Target::AtMost(most) => (format!("<= {}", figure(most)), verdict(ours <= most)),
            Target::AtLeast(least) => (format!(">= {}", figure(least)), verdict(ours >= least)),
        };
        self.table.row([label.into(), figure(ours), figure(theirs), ratio, target, met.to_owned()]);
    }
}

fn figure(value: f64) -> String {
    let decimals = match value {
        _ if value.fract() == 0.0 => 0,
        ..10.0 => 2,
        ..100.0 => 1,
        _ => 0,
    };
    format!("{value:.decimals$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verdict_is_on_the_figure_before_it_is_rounded() {
        let mut report = Report::new("7");
        report.add("a", [2.004, 1.0], Target::AtMost(2.0));
        report.add("b", [74.25, 0.0], Target::AtLeast(74.2));
        let text = report.table.to_string().replace(' ', "");
        assert!(text.ends_with("|a|2.00|1|2.00|<=2|NO|\n|b|74.2|0||>=74.2|yes|\n"), "{text}");
    }
}
