//! The types and ranges of setting values.

use crate::origin_keys::{ORIGIN, RULE};
use crate::schema::KeySpec;
use crate::shape::Shape;
use crate::units::{ByteSize, Span};

/// The type and range of a key's value.
#[derive(Debug, Clone, Copy)]
pub enum Kind {
    /// `true` or `false`.
    Bool,
    /// An integer in an inclusive range.
    Integer {
        /// The minimum.
        min: u64,
        /// The maximum.
        max: u64,
    },
    /// A number in an inclusive range.
    Number {
        /// The minimum.
        min: f64,
        /// The maximum.
        max: f64,
    },
    /// A [`ByteSize`] in an inclusive range.
    Bytes {
        /// The minimum.
        min: ByteSize,
        /// The maximum.
        max: ByteSize,
    },
    /// A [`Span`] in an inclusive range.
    Span {
        /// The shortest.
        min: Span,
        /// The longest.
        max: Span,
    },
    /// A [`Span`] in this range or `auto`.
    AutoSpan {
        /// The shortest.
        min: Span,
        /// The longest.
        max: Span,
    },
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A string in the given format.
    Text(Shape),
    /// A list of at most `max` distinct values of one kind.
    List {
        /// The kind of each item.
        item: &'static Kind,
        /// The maximum number of items.
        max: usize,
    },
    /// One value, or a list of at most `max` distinct values.
    OneOrMore {
        /// The kind of each item.
        item: &'static Kind,
        /// The maximum number of items.
        max: usize,
    },
    /// One of these numbers.
    Code(&'static [u64]),
    /// A response body. In a map it is an HTML page, inline or as a file path.
    Page,
    /// A table.
    Table {
        /// Its fields.
        fields: &'static [KeySpec],
        /// The field whose value can be written as shorthand for the whole table.
        short: Option<&'static str>,
    },
    /// A table whose keys the user chooses.
    Map {
        /// The format of each key.
        name: Shape,
        /// The kind of each value.
        item: &'static Kind,
        /// The maximum number of entries.
        max: usize,
    },
    /// An array of tables with these fields: at most 50,000 origins or rules, and 1,024 of any other kind.
    Tables(&'static [KeySpec]),
}

impl Kind {
    /// The maximum length of an array of tables with these fields. For origins and rules, the file size is the limit in practice.
    pub(crate) fn tables_max(fields: &[KeySpec]) -> usize {
        if std::ptr::eq(fields, ORIGIN.as_slice()) || std::ptr::eq(fields, RULE.as_slice()) { 50_000 } else { 1024 }
    }

    /// Describes the allowed values, as a phrase that follows "must be".
    #[must_use]
    pub fn allowed(&self) -> String {
        match self {
            Self::Bool => "true or false, without quotes".to_owned(),
            Self::Integer { min, max } => format!("a whole number from {min} to {max}, without quotes"),
            Self::Number { min, max } => format!("a number from {min} to {max}, without quotes"),
            Self::Bytes { min, max } => format!("a size from \"{min}\" to \"{max}\", in quotes with its unit"),
            Self::Span { min, max } => format!("a time from \"{min}\" to \"{max}\", in quotes with its unit (ms, s, min, h, d)"),
            Self::AutoSpan { min, max } => {
                format!("\"auto\" or a time from \"{min}\" to \"{max}\", in quotes with its unit (ms, s, min, h, d)")
            }
            Self::Choice(words) => format!("one of {}", words.iter().map(|w| format!("{w:?}")).collect::<Vec<_>>().join(", ")),
            Self::Text(shape) => shape.allowed().to_owned(),
            Self::List { item, max } => format!("a list of at most {max} distinct values, each {}", item.allowed()),
            Self::OneOrMore { item, max } => format!("{}; or a list of at most {max} distinct such values", item.allowed()),
            Self::Code(codes) => format!("one of {}, without quotes", codes.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")),
            Self::Page => "a text of at most 64 KiB, in quotes".to_owned(),
            Self::Table { fields, short } => {
                let alone = short.and_then(|name| fields.iter().find(|field| field.path == name));
                let alone = alone.map(|field| format!("{}; or ", field.kind.allowed())).unwrap_or_default();
                format!("{alone}a table with the fields {}", names(fields))
            }
            Self::Map { name, item, max } => {
                let value = match item {
                    Self::Page => "the path of an HTML file, or inline HTML that begins with \"<\"".to_owned(),
                    other => other.allowed(),
                };
                format!("a table of at most {max} entries: each name {}, each value {value}", name.allowed())
            }
            Self::Tables(fields) => format!("at most {} tables with the fields {}", Self::tables_max(fields), names(fields)),
        }
    }

    /// The fields of this table, or of the tables in this list.
    #[must_use]
    pub fn fields(&self) -> &'static [KeySpec] {
        match self {
            Self::Table { fields, .. } | Self::Tables(fields) => fields,
            Self::List { item, .. } | Self::OneOrMore { item, .. } => item.fields(),
            _ => &[],
        }
    }

    /// The separator between a key's path and the names of its fields.
    pub(crate) const fn separator(&self) -> &'static str {
        match self {
            Self::Table { .. } => ".",
            _ => "[].",
        }
    }
}

fn names(fields: &[KeySpec]) -> String {
    fields.iter().map(|f| f.path).collect::<Vec<_>>().join(", ")
}
