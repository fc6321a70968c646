//! Strict parsing of a value at any depth: lists, tables and nested tables. Each error is reported at the element that has it.

use std::collections::BTreeMap;
use std::ops::Range;

use toml::Spanned;
use toml::de::{DeArray, DeString, DeTable, DeValue};

use super::{StrictReader, default_of, join, snippet};
use crate::key_spec::{KeySpec, Kind};
use crate::nearest::nearest;
use crate::problem::{Fault, Origin, Problem};
use crate::schema::{SchemaEntry, find_among, names_among};
use crate::value::{Field, HIDDEN, Row, Value, from_toml};

/// The maximum size of a fixed response, and of an HTML page read from a file, in bytes.
const PAGE_BYTES_MAX: u64 = 1 << 16;

/// The expected kind of a value, and whether to hide it in errors.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExpectedValue {
    pub(crate) kind: &'static Kind,
    pub(crate) is_secret: bool,
    /// Whether it is inside a list or map.
    is_item: bool,
}

impl ExpectedValue {
    pub(crate) fn by(key: &'static KeySpec) -> Self {
        Self { kind: &key.kind, is_secret: key.secret, is_item: false }
    }

    const fn item(self, kind: &'static Kind) -> Self {
        Self { kind, is_item: true, ..self }
    }

    fn is_hidden(self) -> bool {
        self.is_secret || self.kind.fields().iter().any(KeySpec::holds_secret)
    }
}

/// Suggests a replacement for a name that is not in `fields`: the same name in a nested table, or a similar name.
fn suggest_field(fields: &'static [KeySpec], name: &str) -> Option<String> {
    let tables = fields.iter().filter(|field| matches!(field.kind, Kind::Table { .. }));
    let below: Vec<String> = tables.flat_map(|field| names_among(field.kind.fields()).map(|name| join(field.path, &name))).collect();
    let same = below.iter().find(|path| path.rsplit_once('.').is_some_and(|(_, last)| last == name)).cloned();
    same.or_else(|| nearest(name, names_among(fields).chain(below)))
}

impl StrictReader<'_> {
    /// Parses a value. If any part is invalid, records the problem and returns `None`.
    pub(crate) fn value(&mut self, wanted: ExpectedValue, path: &str, value: &Spanned<DeValue<'_>>) -> Option<Value> {
        match (wanted.kind, value.get_ref()) {
            (Kind::Tables(fields), DeValue::Array(items)) => self.tables(wanted, fields, path, items, &value.span()),
            (Kind::List { item, max } | Kind::OneOrMore { item, max }, DeValue::Array(items)) => {
                self.list(wanted, (item, *max), path, items, &value.span())
            }
            (Kind::OneOrMore { item, .. }, _) => {
                let field = Field { value: self.value(wanted.item(item), path, value)?, line: self.line_at(&value.span()) };
                Some(Value::List(vec![field]))
            }
            (Kind::Table { fields, .. }, DeValue::Table(table)) => self.table(fields, path, table, &value.span()),
            (Kind::Table { fields, short: Some(name) }, _) => self.short_table(wanted, fields, name, path, value),
            (Kind::Map { .. }, DeValue::Table(table)) => self.map(wanted, path, table, &value.span()),
            (Kind::Page, DeValue::String(text)) if wanted.is_item => self.page(path, &value.span(), text),
            (Kind::Page, DeValue::String(text)) if text.len() as u64 <= PAGE_BYTES_MAX => Some(Value::Text(text.to_string())),
            (kind, typed) => {
                let read = from_toml(kind, typed, &self.base).map(|read| read.hidden_if(wanted.is_secret));
                if read.is_none() {
                    self.invalid(wanted, path, &value.span());
                }
                read
            }
        }
    }

    /// Reports that a value has the wrong type or is out of range.
    pub(crate) fn invalid(&mut self, wanted: ExpectedValue, path: &str, span: &Range<usize>) {
        let value = self.source_text(span, wanted.is_hidden());
        self.problem(span, path.to_owned(), value, Fault::Invalid { allowed: wanted.kind.allowed() });
    }

    fn list(
        &mut self,
        wanted: ExpectedValue,
        (item, max): (&'static Kind, usize),
        path: &str,
        items: &DeArray<'_>,
        span: &Range<usize>,
    ) -> Option<Value> {
        let before = self.out.problems.len();
        if items.len() > max {
            self.problem(span, path.to_owned(), None, Fault::Invalid { allowed: wanted.kind.allowed() });
            return None;
        }
        let (mut fields, mut seen) = (Vec::new(), BTreeMap::new());
        for (i, value) in items.iter().enumerate() {
            let (path_of, span) = (|i: usize| format!("{path}[{i}]"), value.span());
            let Some(read) = self.value(wanted.item(item), &path_of(i), value) else { continue };
            // Hidden values all print the same, so they cannot be compared.
            if !wanted.item(item).is_hidden()
                && let Some(first) = seen.insert(read.to_string(), i)
            {
                let written = self.source_text(&span, false);
                self.problem(&span, path_of(i), written, Fault::Rule(format!("{} is the same", path_of(first))));
            }
            fields.push(Field { value: read, line: self.line_at(&span) });
        }
        (self.out.problems.len() == before).then_some(Value::List(fields))
    }

    fn tables(
        &mut self,
        wanted: ExpectedValue,
        fields: &'static [KeySpec],
        path: &str,
        items: &DeArray<'_>,
        span: &Range<usize>,
    ) -> Option<Value> {
        if items.len() > Kind::tables_max(fields) {
            self.problem(span, path.to_owned(), None, Fault::Invalid { allowed: wanted.kind.allowed() });
            return None;
        }
        let before = self.out.problems.len();
        let mut rows = Vec::new();
        for (i, item) in items.iter().enumerate() {
            let path = format!("{path}[{i}]");
            match item.get_ref() {
                DeValue::Table(table) => rows.push(self.row(fields, &path, table, &item.span())),
                _ => self.invalid(wanted, &path, &item.span()),
            }
        }
        self.check_unique(fields, path, &rows);
        // An invalid row contains placeholders, and must not be used.
        (self.out.problems.len() == before).then_some(Value::Tables(rows))
    }

    /// Checks that no two rows have the same value in a `unique` field.
    fn check_unique(&mut self, fields: &'static [KeySpec], path: &str, rows: &[Row]) {
        for field in fields.iter().filter(|field| field.unique) {
            let mut seen = BTreeMap::new();
            for (i, row) in rows.iter().enumerate() {
                let number = || row.count::<u64>(field.path).map(|number| number.to_string());
                let Some(shown) = row.text(field.path).map(|text| format!("{text:?}")).or_else(number) else { continue };
                let Some(first) = seen.insert(shown.clone(), i) else { continue };
                let origin = match &self.origin {
                    Origin::File { path, .. } => Origin::File { path: path.clone(), line: row.fields.get(field.path).and_then(|f| f.line) },
                    other => other.clone(),
                };
                let value = if field.secret { HIDDEN.to_owned() } else { snippet(&shown) };
                let fault = Fault::Rule(format!("{path}[{first}].{} has that value already", field.path));
                self.out.problems.push(Problem { origin, key: format!("{path}[{i}].{}", field.path), value: Some(value), fault });
            }
        }
    }

    fn table(&mut self, fields: &'static [KeySpec], path: &str, table: &DeTable<'_>, span: &Range<usize>) -> Option<Value> {
        let before = self.out.problems.len();
        let row = self.row(fields, path, table, span);
        (self.out.problems.len() == before).then_some(Value::Table(row))
    }

    /// Parses the shorthand for a table, which is just the value of the field `name`.
    fn short_table(
        &mut self,
        wanted: ExpectedValue,
        fields: &'static [KeySpec],
        name: &str,
        path: &str,
        value: &Spanned<DeValue<'_>>,
    ) -> Option<Value> {
        let span = value.span();
        let field = fields.iter().find(|field| field.path == name)?;
        let Some(read) = from_toml(&field.kind, value.get_ref(), &self.base) else {
            self.invalid(wanted, path, &span);
            return None;
        };
        let line = self.line_at(&span);
        let mut row = Row { line, fields: BTreeMap::from([(name.to_owned(), Field { value: read, line })]) };
        self.complete(fields, path, &span, &mut row);
        Some(Value::Table(row))
    }

    fn row(&mut self, fields: &'static [KeySpec], path: &str, table: &DeTable<'_>, span: &Range<usize>) -> Row {
        let mut row = Row { line: self.line_at(span), fields: BTreeMap::new() };
        for (name, value) in table {
            let (below, at) = (join(path, name.get_ref()), name.span());
            let (field, read) = match find_among(fields, name.get_ref()) {
                Some(SchemaEntry::Key(field)) => (field, self.value(ExpectedValue::by(field), &below, value)),
                Some(SchemaEntry::SecretFile(field)) => (field, self.secret_value(field, below.clone(), &at, value)),
                None => {
                    self.unknown_field(fields, below, name, value);
                    continue;
                }
            };
            let line = self.line_at(&at);
            let before = row.fields.insert(field.path.to_owned(), Field { value: read.unwrap_or(Value::Bool(false)), line });
            if before.is_some() {
                let rule = format!("give either {0} or {0}_file, not both", field.path);
                self.problem(&at, below, None, Fault::Rule(rule));
            }
        }
        self.complete(fields, path, span, &mut row);
        row
    }

    /// Reports an unknown field. Its value may be a secret under a misspelled name, so it is hidden if the table has secrets.
    fn unknown_field(&mut self, fields: &'static [KeySpec], path: String, name: &Spanned<DeString<'_>>, value: &Spanned<DeValue<'_>>) {
        let written = self.unknown_key_source_text(value, fields.iter().any(|field| field.secret));
        self.problem(&name.span(), path, written, Fault::Unknown { nearest: suggest_field(fields, name.get_ref()) });
    }

    /// Fills in the defaults of a table's fields, and reports missing required ones.
    fn complete(&mut self, fields: &'static [KeySpec], path: &str, span: &Range<usize>, row: &mut Row) {
        for field in fields.iter().filter(|field| !row.fields.contains_key(field.path)).collect::<Vec<_>>() {
            if let Some(value) = default_of(field) {
                row.fields.insert(field.path.to_owned(), Field { value, line: None });
            } else if field.required {
                let fault = Fault::Missing { allowed: field.kind.allowed() };
                self.problem(span, join(path, field.path), None, fault);
            }
        }
    }

    /// Parses a table with user-chosen keys, and normalizes each key.
    fn map(&mut self, wanted: ExpectedValue, path: &str, table: &DeTable<'_>, span: &Range<usize>) -> Option<Value> {
        let Kind::Map { name: names, item, max } = wanted.kind else { return None };
        let before = self.out.problems.len();
        if table.len() > *max {
            self.problem(span, path.to_owned(), None, Fault::Invalid { allowed: wanted.kind.allowed() });
            return None;
        }
        let mut row = Row { line: self.line_at(span), fields: BTreeMap::new() };
        for (name, value) in table {
            let (below, at) = (join(path, &snippet(name.get_ref())), name.span());
            let Some(known) = names.canonical(name.get_ref(), &self.base) else {
                self.problem(&at, below, None, Fault::Rule(format!("this name must be {}", names.allowed())));
                continue;
            };
            let Some(read) = self.value(wanted.item(item), &below, value) else { continue };
            if row.fields.insert(known, Field { value: read, line: self.line_at(&at) }).is_some() {
                self.problem(&at, below, None, Fault::Rule("duplicate name: it is already listed in another spelling".to_owned()));
            }
        }
        (self.out.problems.len() == before).then_some(Value::Table(row))
    }

    /// Parses an HTML page. A page given as a file path is inlined, because other daemons cannot open the file.
    fn page(&mut self, path: &str, span: &Range<usize>, text: &str) -> Option<Value> {
        let is_page = |text: &str| text.trim_start_matches('\u{feff}').trim_start().starts_with('<');
        if is_page(text) {
            return Some(Value::Text(text.to_owned()));
        }
        let page = self.read_referenced_file(path, span, text, PAGE_BYTES_MAX)?;
        if !is_page(&page) {
            let written = self.source_text(span, false);
            self.problem(
                span,
                path.to_owned(),
                written,
                Fault::Rule("that file holds no HTML: its content must begin with \"<\"".to_owned()),
            );
            return None;
        }
        self.replace_value(span, &page);
        Some(Value::Text(page))
    }
}
