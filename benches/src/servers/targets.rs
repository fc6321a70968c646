//! Isochrone's targets relative to the other servers.

use std::fmt;

use super::sample::Figure;
use crate::table::Table;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Bound {
    AtMost(f64),
    AtLeast(f64),
}

use Bound::{AtLeast, AtMost};

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AtMost(bound) => write!(f, "<= {bound:.2}"),
            AtLeast(bound) => write!(f, ">= {bound:.2}"),
        }
    }
}

impl Bound {
    pub(crate) fn add_verdict(self, table: &mut Table, label: String, value: Option<f64>) {
        let target = self.to_string();
        let Some(value) = value else { return table.row([label, target, "not measured".to_owned()]) };
        let is_met = match self {
            AtMost(bound) => value <= bound,
            AtLeast(bound) => value >= bound,
        };
        table.add_verdict(label, target, format!("{value:.2}"), is_met);
    }
}

pub(crate) const fn figure_name(figure: Figure) -> &'static str {
    match figure {
        Figure::Cpu => "CPU a request",
        Figure::Rate => "requests a second",
        Figure::Bytes => "bytes a second",
        Figure::P99 => "p99",
    }
}
