//! Validated values, and how they are parsed from plain text and from TOML.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use toml::de::DeValue;

use crate::key_spec::Kind;
use crate::units::{AutoSpan, ByteSize, Span};

/// A validated value in normalized form: `1024KiB` becomes `1MiB`.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// A boolean.
    Bool(bool),
    /// A whole number.
    Integer(u64),
    /// A number.
    Number(f64),
    /// A string, size or duration, in its canonical spelling.
    Text(String),
    /// A string that is never shown.
    Secret(Secret),
    /// Values of one kind.
    List(Vec<Field>),
    /// A table.
    Table(Row),
    /// An array of tables.
    Tables(Vec<Row>),
}

/// No number in settings is NaN: each lies within its range.
impl Eq for Value {}

/// A text that neither `Debug` nor `Display` shows.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    pub(crate) const fn new(text: String) -> Self {
        Self(text)
    }

    /// The text itself.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HIDDEN)
    }
}

/// What is shown instead of a secret.
pub(crate) const HIDDEN: &str = "(hidden)";

/// One table. Equality ignores line numbers.
#[derive(Debug, Clone, Default)]
pub struct Row {
    /// The line of its first field, from 1; `None` outside a file.
    pub line: Option<usize>,
    /// Its fields; those with a default are always there.
    pub fields: BTreeMap<String, Field>,
}

impl PartialEq for Row {
    fn eq(&self, other: &Self) -> bool {
        self.fields == other.fields
    }
}

impl Eq for Row {}

/// One field of a table, or one item of a list. Two are equal when their values are.
#[derive(Debug, Clone)]
pub struct Field {
    /// Its value.
    pub value: Value,
    /// The line that it is on, from 1; `None` for a default or outside a file.
    pub line: Option<usize>,
}

impl PartialEq for Field {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl Eq for Field {}

impl Value {
    /// Wraps a string in [`Secret`] if `secret` is set.
    pub(crate) fn hidden_if(self, secret: bool) -> Self {
        match self {
            Self::Text(text) if secret => Self::Secret(Secret(text)),
            other => other,
        }
    }

    /// The text of a single value, secret or not.
    pub(crate) fn as_text(&self) -> Option<&str> {
        match self {
            Self::Text(text) | Self::Secret(Secret(text)) => Some(text),
            _ => None,
        }
    }

    /// The value for `serde`, through the `config` crate. `origin` names its layer.
    pub(crate) fn to_config(&self, origin: Option<&String>) -> config::Value {
        let kind: config::ValueKind = match self {
            Self::Bool(truth) => (*truth).into(),
            Self::Integer(number) => (*number).into(),
            Self::Number(number) => (*number).into(),
            Self::Text(text) | Self::Secret(Secret(text)) => text.as_str().into(),
            Self::List(items) => Vec::from_iter(items.iter().map(|item| item.value.to_config(origin))).into(),
            Self::Table(row) => return row.to_config(origin),
            Self::Tables(rows) => Vec::from_iter(rows.iter().map(|row| row.to_config(origin))).into(),
        };
        config::Value::new(origin, kind)
    }
}

impl Row {
    fn to_config(&self, origin: Option<&String>) -> config::Value {
        let fields = self.fields.iter().map(|(name, field)| (name.clone(), field.value.to_config(origin)));
        config::Value::new(origin, fields.collect::<config::Map<String, config::Value>>())
    }

    /// The text of that field, secret or not, if it has one.
    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.fields.get(name)?.value.as_text()
    }
}

/// Typed accessors for a validated table. Each returns `None` or an empty collection if the field is absent.
impl Row {
    fn value(&self, name: &str) -> Option<&Value> {
        self.fields.get(name).map(|field| &field.value)
    }

    pub(crate) fn string(&self, name: &str) -> Option<String> {
        self.text(name).map(str::to_owned)
    }

    pub(crate) fn secret(&self, name: &str) -> Option<Secret> {
        self.string(name).map(Secret)
    }

    pub(crate) fn boolean(&self, name: &str) -> Option<bool> {
        match self.value(name)? {
            Value::Bool(truth) => Some(*truth),
            _ => None,
        }
    }

    /// Returns an integer field, if it fits in `N`.
    pub(crate) fn count<N: TryFrom<u64>>(&self, name: &str) -> Option<N> {
        match self.value(name)? {
            Value::Integer(number) => N::try_from(*number).ok(),
            _ => None,
        }
    }

    pub(crate) fn time(&self, name: &str) -> Option<Duration> {
        self.text(name)?.parse().ok().map(Span::duration)
    }

    pub(crate) fn size(&self, name: &str) -> Option<ByteSize> {
        self.text(name)?.parse().ok()
    }

    /// A list of texts, which may be empty.
    pub(crate) fn list(&self, name: &str) -> Option<Vec<String>> {
        match self.value(name)? {
            Value::List(items) => Some(items.iter().filter_map(|item| item.value.as_text().map(str::to_owned)).collect()),
            _ => None,
        }
    }

    pub(crate) fn texts(&self, name: &str) -> Vec<String> {
        self.list(name).unwrap_or_default()
    }

    pub(crate) fn table(&self, name: &str) -> Option<&Self> {
        match self.value(name)? {
            Value::Table(row) => Some(row),
            _ => None,
        }
    }

    /// The tables of an array or a list.
    pub(crate) fn tables(&self, name: &str) -> impl Iterator<Item = &Self> {
        let (rows, items): (&[Self], &[Field]) = match self.value(name) {
            Some(Value::Tables(rows)) => (rows, &[]),
            Some(Value::List(items)) => (&[], items),
            _ => (&[], &[]),
        };
        rows.iter().chain(items.iter().filter_map(|item| if let Value::Table(row) = &item.value { Some(row) } else { None }))
    }

    /// Returns the string values of a table with user-chosen keys.
    pub(crate) fn texts_by_name(&self, name: &str) -> BTreeMap<String, String> {
        let fields = self.table(name).into_iter().flat_map(|row| &row.fields);
        fields.filter_map(|(name, field)| Some((name.clone(), field.value.as_text()?.to_owned()))).collect()
    }

    /// Returns the durations of a table whose keys are status codes.
    pub(crate) fn times_by_status(&self) -> impl Iterator<Item = (u16, Duration)> {
        self.fields.keys().filter_map(|status| Some((status.parse().ok()?, self.time(status)?)))
    }
}

/// As TOML writes it, on one line; secrets hidden.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bool(truth) => truth.fmt(f),
            Self::Integer(number) => number.fmt(f),
            Self::Number(number) => write!(f, "{number:?}"),
            Self::Text(text) => toml::Value::String(text.clone()).fmt(f),
            Self::Secret(_) => f.write_str(HIDDEN),
            Self::List(items) => write_list(f, items),
            Self::Table(row) => row.fmt(f),
            Self::Tables(rows) => write_list(f, rows),
        }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{ ")?;
        for (i, (name, field)) in self.fields.iter().enumerate() {
            let is_bare = name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'));
            let name = if is_bare { name.clone() } else { toml::Value::String(name.clone()).to_string() };
            write!(f, "{}{name} = {}", if i == 0 { "" } else { ", " }, field.value)?;
        }
        f.write_str(" }")
    }
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.value.fmt(f)
    }
}

fn write_list(f: &mut fmt::Formatter<'_>, items: &[impl fmt::Display]) -> fmt::Result {
    f.write_str("[")?;
    for (i, item) in items.iter().enumerate() {
        write!(f, "{}{item}", if i == 0 { "" } else { ", " })?;
    }
    f.write_str("]")
}

/// A value in quotes, checked against its kind.
fn quoted(kind: &Kind, text: &str, base: &Path) -> Option<Value> {
    let text = match *kind {
        Kind::Bytes { min, max } => text.parse::<ByteSize>().ok().filter(|size| (min..=max).contains(size))?.to_string(),
        Kind::Span { min, max } => text.parse::<Span>().ok().filter(|span| (min..=max).contains(span))?.to_string(),
        Kind::AutoSpan { min, max } => match text.parse().ok()? {
            AutoSpan::Fixed(span) if !(min..=max).contains(&span) => return None,
            span => span.to_string(),
        },
        Kind::Choice(words) => words.iter().find(|word| **word == text).map(|&word| word.to_owned())?,
        Kind::Text(shape) => shape.canonical(text, base)?,
        _ => return None,
    };
    Some(Value::Text(text))
}

fn integer(kind: &Kind, number: u64) -> Option<Value> {
    let is_allowed = match kind {
        Kind::Integer { min, max } => (*min..=*max).contains(&number),
        Kind::Code(codes) => codes.contains(&number),
        _ => false,
    };
    is_allowed.then_some(Value::Integer(number))
}

fn number(kind: &Kind, number: f64) -> Option<Value> {
    matches!(kind, Kind::Number { min, max } if (*min..=*max).contains(&number)).then_some(Value::Number(number))
}

/// Parses a comma-separated list. Returns `None` if an item is invalid or repeated, or if there are too many.
fn list(item: &Kind, max: usize, text: &str, base: &Path) -> Option<Value> {
    let parts = text.split(',').filter(|_| !text.is_empty());
    let items: Vec<Field> =
        parts.map(|part| Some(Field { value: from_text(item, part.trim(), base)?, line: None })).collect::<Option<_>>()?;
    let twice = items.iter().enumerate().any(|(i, item)| items[..i].contains(item));
    (items.len() <= max && !twice).then_some(Value::List(items))
}

/// Parses plain text (a default, an environment variable or a flag) according to `kind`. Lists are split at commas. Tables are not
/// supported.
pub(crate) fn from_text(kind: &Kind, text: &str, base: &Path) -> Option<Value> {
    match kind {
        Kind::Bool => text.parse().ok().map(Value::Bool),
        Kind::Integer { .. } | Kind::Code(_) => {
            text.bytes().all(|b| b.is_ascii_digit()).then(|| integer(kind, text.parse().ok()?)).flatten()
        }
        Kind::Number { .. } => number(kind, text.parse().ok()?),
        Kind::List { item, max } | Kind::OneOrMore { item, max } => list(item, *max, text, base),
        _ => quoted(kind, text, base),
    }
}

/// Converts a scalar TOML value, which must have exactly the type of `kind`. The one exception is an integer where a number is expected.
/// Lists and tables are not handled here, because each of their elements is checked separately.
pub(crate) fn from_toml(kind: &Kind, value: &DeValue<'_>, base: &Path) -> Option<Value> {
    match (kind, value) {
        (Kind::Bool, DeValue::Boolean(truth)) => Some(Value::Bool(*truth)),
        (Kind::Integer { .. } | Kind::Code(_), DeValue::Integer(digits)) => {
            integer(kind, u64::from_str_radix(digits.as_str().trim_start_matches('+'), digits.radix()).ok()?)
        }
        (Kind::Number { .. }, DeValue::Float(text)) => number(kind, text.as_str().parse().ok()?),
        (Kind::Number { .. }, DeValue::Integer(digits)) if digits.radix() == 10 => number(kind, digits.as_str().parse().ok()?),
        (_, DeValue::String(text)) => quoted(kind, text, base),
        _ => None,
    }
}
