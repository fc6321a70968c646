//! The macro that derives everything about a setting from one declaration.

use crate::key_spec::KeySpec;
use crate::strict::default_of;
use crate::value::{Field, Row};

/// Declares structs of settings. Each is followed by its TOML tables, as `CONSTANT = "prefix." { entries }`. The constant is the table's
/// schema, and the prefix completes its settings' names. The first table is the struct's own, and the others are beside or below it.
///
/// An entry is usually a setting:
/// - `doc`, `kind` and the calls after `with` make its `KeySpec`.
/// - `level` is the first level of the cluster file that knows it. The module's `LEVELS` lists these by path.
/// - `field` is its field. It has none if it is read together with other settings.
///
/// An entry can also be a `field` alone: one that combines settings, or that was released in another position than its setting.
/// Do not reorder entries. They order the example files and the `Debug` output, which the proxy hashes.
///
/// Serde fills a struct, unless it is declared with `: FromRow`. Then each field has a function that reads it: from a table and the
/// setting's name, or, for a field alone, from the struct's table. `+ Overlay` lets a rule override each field.
macro_rules! declare_settings {
    ($(
        $(#[$attribute:meta])+
        $visibility:vis struct $struct:ident $(: $trait:ident $(+ $more:ident)*)?;
        $($table:ident = $prefix:literal {$(
            $($name:literal {
                doc: $doc:literal,
                kind: $kind:expr,
                $(with: $($option:ident($($argument:expr)?)).+,)?
                $(level: $level:literal,)?
                $($(#[$note:meta])* field $field:ident: $type:ty $(= $read:expr)?,)?
            })?
            $($(#[$lone_doc:meta])+ field $lone_field:ident: $lone_type:ty $(= $lone_read:expr)?)?,
        )*})+
    )+) => {
        #[allow(dead_code, reason = "not every module has settings with a level")]
        pub(crate) const LEVELS: &[(&str, u32)] = &[$($($($($((concat!($prefix, $name), $level),)?)?)*)+)+];

        $(
            $(pub(crate) const $table: &[$crate::key_spec::KeySpec] = &[
                $($($crate::key_spec::KeySpec::new($name, $kind, $doc)$($(.$option($($argument)?))+)?,)?)*
            ];)+

            $(#[$attribute])+
            #[allow(rustdoc::bare_urls, rustdoc::broken_intra_doc_links, reason = "the descriptions are plain text, for the example file")]
            $visibility struct $struct {$($(
                $($(
                    #[doc = concat!("`", $prefix, $name, "`: ", $doc)]
                    $(#[$note])*
                    $visibility $field: $type,
                )?)?
                $($(#[$lone_doc])+ $visibility $lone_field: $lone_type,)?
            )*)+}

            $crate::declaration::implement!([$($trait $($more)*)?] for $struct in [$($prefix),+] {$($(
                $($($($field: setting($prefix, $name, $read),)?)?)?
                $($($lone_field: field($lone_read),)?)?
            )*)+});
        )+
    };
}

/// Implements the listed traits for a declared struct. Each field comes with a call of [`FieldReader`].
macro_rules! implement {
    ([$($trait:ident)*] for $struct:ident in $prefixes:tt $fields:tt) => {
        $($crate::declaration::implement!($trait for $struct in $prefixes $fields);)*
    };
    (FromRow for $struct:ident in $prefixes:tt { $($field:ident: $method:ident $arguments:tt,)* }) => {
        impl $crate::declaration::FromRow for $struct {
            fn of(row: &$crate::value::Row) -> Self {
                let reader = $crate::declaration::FieldReader { row, prefix: $prefixes[0] };
                Self { $($field: reader.$method $arguments,)* }
            }
        }
    };
    (Overlay for $struct:ident in $prefixes:tt { $($field:ident: $method:ident $arguments:tt,)* }) => {
        impl Overlay for $struct {
            fn overlaid(self, rule: Self) -> Self {
                Self { $($field: self.$field.overlaid(rule.$field),)* }
            }
        }
    };
}

pub(crate) use {declare_settings, implement};

pub(crate) trait FromRow: Sized {
    /// Reads a table that has been validated against the schema, and so has its defaults.
    fn of(row: &Row) -> Self;

    /// Reads a table that sets none of these keys.
    fn of_defaults(keys: &[KeySpec]) -> Self {
        let default = |key: &KeySpec| Some((key.path.to_owned(), Field { value: default_of(key)?, line: None }));
        Self::of(&Row { line: None, fields: keys.iter().filter_map(default).collect() })
    }
}

/// Reads a struct's fields from its own table, which has this prefix.
pub(crate) struct FieldReader<'a> {
    pub(crate) row: &'a Row,
    pub(crate) prefix: &'static str,
}

impl FieldReader<'_> {
    /// Calls `read` with the table that `prefix` names, such as `cache.`, if the file has it.
    pub(crate) fn setting<T: Default>(&self, prefix: &str, name: &str, read: impl Fn(&Row, &str) -> T) -> T {
        let below = prefix.strip_prefix(self.prefix).unwrap_or(prefix);
        match below.split_terminator('.').try_fold(self.row, Row::table) {
            Some(table) => read(table, name),
            None => T::default(),
        }
    }

    pub(crate) fn field<T>(&self, read: fn(&Row) -> T) -> T {
        read(self.row)
    }
}

/// Adapts a reader to a field that is not an `Option`. A setting that is required or has a default is never absent from its table.
pub(crate) fn or_empty<T: Default>(read: fn(&Row, &str) -> Option<T>) -> impl Fn(&Row, &str) -> T {
    move |table, name| read(table, name).unwrap_or_default()
}

/// Reads a table that has a struct of its own.
pub(crate) fn nested<T: FromRow>(table: &Row, name: &str) -> Option<T> {
    table.table(name).map(T::of)
}

/// Reads a list of such tables.
pub(crate) fn nested_list<T: FromRow>(table: &Row, name: &str) -> Vec<T> {
    table.tables(name).map(T::of).collect()
}
