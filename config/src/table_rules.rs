//! Reports a violated rule between the fields of a table.

use std::path::Path;

use crate::problem::{Fault, Origin, Problem};
use crate::value::{Field, Row};

/// A table and its dotted path.
#[derive(Clone)]
pub(crate) struct TablePath<'a> {
    pub(crate) path: String,
    pub(crate) row: &'a Row,
}

impl<'a> TablePath<'a> {
    /// The table in that field, if there is one.
    pub(crate) fn below(&self, name: &str) -> Option<Self> {
        Some(Self { path: format!("{}.{name}", self.path), row: self.row.table(name)? })
    }

    /// The problems that `rules` find in this table.
    pub(crate) fn check(&self, file: &Path, rules: fn(&Row) -> Vec<BrokenRule>) -> Vec<Problem> {
        rules(self.row).into_iter().map(|broken| problem(file, self, broken)).collect()
    }

    pub(crate) fn field(&self, name: &str) -> Option<&'a Field> {
        self.row.fields.get(name)
    }
}

/// A rule violation: the field to report, and the message.
pub(crate) type BrokenRule = (&'static str, String);

pub(crate) fn problem(file: &Path, place: &TablePath<'_>, (name, rule): BrokenRule) -> Problem {
    let field = place.field(name);
    let line = field.and_then(|field| field.line).or(place.row.line);
    let origin = Origin::File { path: file.to_owned(), line };
    Problem { origin, key: format!("{}.{name}", place.path), value: field.map(|field| field.value.to_string()), fault: Fault::Rule(rule) }
}
