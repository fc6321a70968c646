//! How each site was written. Tables take far more memory than their text, so they are parsed again when they are needed.

use std::ops::Deref;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use super::file_level::{FileRequirement, origin_requirement};
use super::preset_expansion::with_preset;
use crate::cluster_keys::CLUSTER;
use crate::strict::{ParsedSource, SecretFiles, read_file};
use crate::value::{Row, Value};

/// The source of each site. It dereferences to their expanded tables, which are built on first use.
#[derive(Debug, Clone, Default)]
pub(crate) struct WrittenOrigins {
    pub(super) sources: Vec<SiteSource>,
    tables: OnceLock<Vec<Row>>,
}

impl WrittenOrigins {
    pub(super) const fn new(sources: Vec<SiteSource>) -> Self {
        Self { sources, tables: OnceLock::new() }
    }
}

impl Deref for WrittenOrigins {
    type Target = [Row];

    fn deref(&self) -> &[Row] {
        self.tables.get_or_init(|| self.sources.iter().map(SiteSource::expanded).collect())
    }
}

impl PartialEq for WrittenOrigins {
    fn eq(&self, other: &Self) -> bool {
        self.sources == other.sources
    }
}

impl Eq for WrittenOrigins {}

/// The text of one `[[origin]]` with its subtables, which is valid on its own.
pub(crate) struct SiteText {
    /// With referenced files inlined.
    pub(crate) filled: Box<str>,
    /// The text before that, if it differs and references no files.
    pub(crate) written: Option<Box<str>>,
    pub(crate) requirement: Option<FileRequirement>,
}

/// The source of one site. Equality compares settings, and ignores their spelling and position.
#[derive(Clone)]
pub(crate) enum SiteSource {
    /// A section of a file that was parsed site by site.
    Section { text: Arc<SiteText>, lines_before: usize },
    /// A table of a file that was parsed as a whole.
    Table(Arc<(Row, Option<FileRequirement>)>),
}

impl SiteSource {
    pub(crate) fn of_table(row: Row) -> Self {
        let requirement = origin_requirement(&row);
        Self::Table(Arc::new((row, requirement)))
    }

    pub(crate) fn requirement(&self) -> Option<&FileRequirement> {
        match self {
            Self::Section { text, .. } => text.requirement.as_ref(),
            Self::Table(table) => table.1.as_ref(),
        }
    }

    /// The site's table, with defaults and its preset expanded.
    pub(crate) fn expanded(&self) -> Row {
        match self {
            Self::Section { text, lines_before } => {
                let mut source = read_file(&CLUSTER, &text.filled, Path::new(""), SecretFiles::Refuse);
                let mut row = take_origins(&mut source).pop().unwrap_or_default();
                shift_lines(&mut row, *lines_before);
                with_preset(&row)
            }
            Self::Table(table) => with_preset(&table.0),
        }
    }
}

impl PartialEq for SiteSource {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Section { text, .. }, Self::Section { text: same, .. }) if Arc::ptr_eq(text, same) || text.filled == same.filled => true,
            _ => self.expanded() == other.expanded(),
        }
    }
}

impl Eq for SiteSource {}

/// The text may contain secrets (C4).
impl std::fmt::Debug for SiteSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SiteSource")
    }
}

/// Removes the origins from a parsed source.
pub(crate) fn take_origins(source: &mut ParsedSource) -> Vec<Row> {
    match source.values.remove("origin").map(|placed| placed.value) {
        Some(Value::Tables(rows)) => rows,
        _ => Vec::new(),
    }
}

/// Moves a table down by that many lines.
pub(crate) fn shift_lines(row: &mut Row, lines: usize) {
    row.line = row.line.map(|line| line + lines);
    for field in row.fields.values_mut() {
        field.line = field.line.map(|line| line + lines);
        shift_value(&mut field.value, lines);
    }
}

fn shift_value(value: &mut Value, lines: usize) {
    match value {
        Value::Table(row) => shift_lines(row, lines),
        Value::Tables(rows) => rows.iter_mut().for_each(|row| shift_lines(row, lines)),
        Value::List(items) => {
            for item in items {
                item.line = item.line.map(|line| line + lines);
                shift_value(&mut item.value, lines);
            }
        }
        _ => {}
    }
}
