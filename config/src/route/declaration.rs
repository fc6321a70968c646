//! The macro that derives everything about a setting for request handling from one declaration.

/// Declares `RouteSettings`, and the schema of each TOML table as a constant. A table starts with the prefix of its settings' names.
///
/// - `doc`, `kind` and the calls after `with` make the setting's `KeySpec`.
/// - `level` is the first file level that knows the setting.
/// - `field` is its field, with a function that reads it from its table. A setting has none if it is read together with its table.
macro_rules! route_settings {
    ($(
        $table:ident = $prefix:literal {$(
            $name:literal {
                doc: $doc:literal,
                kind: $kind:expr,
                with: $($option:ident($($argument:literal)?)).+,
                level: $level:literal,
                $(field $field:ident: $type:ty = $read:expr,)?
            }
        )*}
    )*) => {
        $(pub(crate) const $table: &[KeySpec] = &[$(KeySpec::new($name, $kind, $doc)$(.$option($($argument)?))+),*];)*

        /// Settings for request handling. In a rule, `None` inherits the origin's setting. In an origin, it means the default.
        #[derive(Debug, Clone, PartialEq, Eq, Default)]
        #[non_exhaustive]
        #[allow(rustdoc::bare_urls, reason = "the descriptions are plain text, for the example file")]
        pub struct RouteSettings {
            $($($(
                #[doc = concat!("`", $prefix, $name, "`: ", $doc)]
                pub $field: $type,
            )?)*)*
            /// Where a rule's requests go. An origin has these settings in [`crate::Site`] instead.
            pub backend: BackendSettings,
        }

        impl RouteSettings {
            /// Reads the table of an origin or a rule, which has been validated against the schema.
            pub(crate) fn of(route: &Row) -> Self {
                Self {
                    $($($($field: readers::read(route, $prefix, $name, $read),)?)*)*
                    backend: BackendSettings::default(),
                }
            }

            pub(crate) fn file_level(path: &str) -> Option<u32> {
                match path {
                    $($(concat!($prefix, $name) => Some($level),)*)*
                    _ => None,
                }
            }
        }

        impl Overlay for RouteSettings {
            fn overlaid(self, rule: Self) -> Self {
                Self {
                    $($($($field: self.$field.overlaid(rule.$field),)?)*)*
                    backend: self.backend.overlaid(rule.backend),
                }
            }
        }
    };
}

pub(super) use route_settings;
