//! The definition of one key, with the type and range of its value. A table's value has keys again.

use crate::shape::Shape;
use crate::units::{ByteSize, Span};

/// When a changed value takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reload {
    /// At a reload.
    Live,
    /// At the next start.
    Restart,
}

/// The definition of one key.
#[derive(Debug, Clone, Copy)]
pub struct KeySpec {
    /// The dotted path in its file; in an array of tables the field's name alone.
    pub path: &'static str,
    /// Type and range.
    pub kind: Kind,
    /// The default, in the syntax of an environment variable. `None` if the key is required or unset by default.
    pub default: Option<&'static str>,
    /// For a key without a default: a value to show in the example file.
    pub example: &'static str,
    /// Whether the key is required.
    pub required: bool,
    /// Whether the value is hidden wherever settings are shown. A secret string can also be read from the file that `<key>_file` names.
    pub secret: bool,
    /// In an array of tables: whether no two tables have the same value of it.
    pub unique: bool,
    /// Keys that must be set if this one is.
    pub needs: &'static [&'static str],
    /// When a change takes effect.
    pub reload: Reload,
    /// The description for users: what the key does, and the reason for its default.
    pub doc: &'static str,
}

impl KeySpec {
    /// An optional key without default that takes effect at a restart.
    pub(crate) const fn new(path: &'static str, kind: Kind, doc: &'static str) -> Self {
        Self {
            path,
            kind,
            default: None,
            example: "",
            required: false,
            secret: false,
            unique: false,
            needs: &[],
            reload: Reload::Restart,
            doc,
        }
    }

    pub(crate) const fn default(mut self, text: &'static str) -> Self {
        self.default = Some(text);
        self
    }

    pub(crate) const fn example(mut self, text: &'static str) -> Self {
        self.example = text;
        self
    }

    pub(crate) const fn required(mut self) -> Self {
        self.required = true;
        self
    }

    pub(crate) const fn secret(mut self) -> Self {
        self.secret = true;
        self
    }

    pub(crate) const fn unique(mut self) -> Self {
        self.unique = true;
        self
    }

    pub(crate) const fn needs(mut self, keys: &'static [&'static str]) -> Self {
        self.needs = keys;
        self
    }

    pub(crate) const fn live(mut self) -> Self {
        self.reload = Reload::Live;
        self
    }

    /// Whether its value may be kept in a file of its own.
    pub(crate) const fn has_file_form(&self) -> bool {
        self.secret && matches!(self.kind, Kind::Text(_))
    }

    /// Whether the value may contain a secret.
    pub(crate) fn holds_secret(&self) -> bool {
        self.secret || self.kind.fields().iter().any(Self::holds_secret)
    }

    /// The environment variable that overrides it.
    #[must_use]
    pub fn env(&self) -> String {
        env_name(self.path)
    }
}

/// Concatenates two lists of keys at compile time. `N` is the sum of their lengths.
pub(crate) const fn concatenate<const N: usize>(first: &[KeySpec], second: &[KeySpec]) -> [KeySpec; N] {
    let mut all = [first[0]; N];
    let mut i = 0;
    while i < N {
        all[i] = if i < first.len() { first[i] } else { second[i - first.len()] };
        i += 1;
    }
    all
}

/// Concatenates any number of constant lists of keys.
macro_rules! joined {
    ($last:ident) => { $last };
    ($first:ident, $($rest:ident),+) => {
        &$crate::key_spec::concatenate::<{ $first.len() $(+ $rest.len())+ }>($first, joined!($($rest),+))
    };
}

pub(crate) use joined;

/// The environment variable of that dotted path.
pub(crate) fn env_name(path: &str) -> String {
    format!("ISOCHRONE__{}", path.replace('.', "__").to_uppercase())
}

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
        let is_origin_or_rule = fields.iter().any(|field| field.path == "upstreams");
        if is_origin_or_rule { 50_000 } else { 1024 }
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

pub(crate) const ADDRESS: Kind = Kind::Text(Shape::Address);
pub(crate) const FILE: Kind = Kind::Text(Shape::AbsolutePath);
pub(crate) const PATH: Kind = Kind::Text(Shape::Path);
pub(crate) const CLIENT_RANGES: Kind = Kind::OneOrMore { item: &Kind::Text(Shape::AddressRange), max: 4096 };
pub(crate) static HOST_PORT: Kind = Kind::Text(Shape::HostPort);

pub(crate) const fn bytes(min: ByteSize, max: ByteSize) -> Kind {
    Kind::Bytes { min, max }
}

pub(crate) const fn span(min: Span, max: Span) -> Kind {
    Kind::Span { min, max }
}

pub(crate) const fn count(min: u64, max: u64) -> Kind {
    Kind::Integer { min, max }
}

pub(crate) const HOUR: Span = Span::secs(3600);

/// The maximum for durations that can be effectively unlimited.
pub(crate) const CENTURY: Span = Span::secs(100 * 365 * 86_400);
