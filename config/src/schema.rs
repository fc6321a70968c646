//! The schema of a settings file, with one [`KeySpec`] per key. Validation, suggestions for misspelled keys, the example file, the
//! reference and `config show` are all derived from it.

use std::fmt::Write as _;

use crate::key_spec::{KeySpec, Reload};
use crate::nearest::nearest;

/// A group of related keys.
#[derive(Debug, Clone, Copy)]
pub struct Section {
    /// The dotted name; empty for the top level of a file.
    pub name: &'static str,
    /// What the section is about.
    pub doc: &'static str,
    /// Its keys, whose paths all begin with the name.
    pub keys: &'static [KeySpec],
}

/// A whole file.
#[derive(Debug, Clone, Copy)]
pub struct Schema {
    /// The introduction at the top of the example file.
    pub doc: &'static str,
    /// Whether the environment and flags can override the file. If not, a change takes effect when the file is applied.
    pub has_overrides: bool,
    /// Its sections.
    pub sections: &'static [Section],
}

/// The result of looking up a name in a schema.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SchemaEntry {
    /// A key.
    Key(&'static KeySpec),
    /// The `_file` form of a secret.
    SecretFile(&'static KeySpec),
}

/// The key or `_file` form of that name among `keys`.
pub(crate) fn find_among(keys: &'static [KeySpec], name: &str) -> Option<SchemaEntry> {
    let secret = name.strip_suffix("_file");
    keys.iter().find_map(|key| match key.path {
        path if path == name => Some(SchemaEntry::Key(key)),
        path if key.has_file_form() && secret == Some(path) => Some(SchemaEntry::SecretFile(key)),
        _ => None,
    })
}

/// Every name that [`find_among`] knows.
pub(crate) fn names_among(keys: &'static [KeySpec]) -> impl Iterator<Item = String> {
    keys.iter().flat_map(|key| [Some(key.path.to_owned()), key.has_file_form().then(|| format!("{}_file", key.path))]).flatten()
}

impl Schema {
    /// Every key, in the order of the file.
    pub fn keys(&self) -> impl Iterator<Item = &'static KeySpec> + use<> {
        self.sections.iter().flat_map(|section| section.keys)
    }

    /// The key of that dotted path.
    #[must_use]
    pub fn key(&self, path: &str) -> Option<&'static KeySpec> {
        self.keys().find(|key| key.path == path)
    }

    pub(crate) fn find(&self, path: &str) -> Option<SchemaEntry> {
        let path = if path == "peer.bootstrap" { "peer.found" } else { path };
        self.sections.iter().find_map(|section| find_among(section.keys, path))
    }

    /// Whether any key is nested under this path.
    pub(crate) fn is_section(&self, path: &str) -> bool {
        self.keys().any(|key| key.path.strip_prefix(path).is_some_and(|rest| rest.starts_with('.')))
    }

    /// The known key or section nearest to an unknown path.
    pub(crate) fn nearest(&self, path: &str) -> Option<String> {
        let sections = self.sections.iter().map(|s| s.name.to_owned()).filter(|name| !name.is_empty());
        nearest(path, self.sections.iter().flat_map(|s| names_among(s.keys)).chain(sections))
    }

    /// Returns a Markdown reference of every key: description, type, range, default, environment variable and reload behaviour.
    #[must_use]
    pub fn reference(&self) -> String {
        let mut out = format!("{}\n", self.doc);
        for section in self.sections {
            if !section.name.is_empty() {
                let _ = write!(out, "\n## [{}]\n\n{}\n", section.name, section.doc);
            }
            self.describe(&mut out, section.keys, "", ("", &[]));
        }
        out
    }

    /// Describes `keys` recursively. A field that the enclosing table `around` also has gets a cross-reference instead.
    fn describe(&self, out: &mut String, keys: &'static [KeySpec], above: &str, around: (&str, &'static [KeySpec])) {
        for key in keys {
            let path = format!("{above}{}", key.path);
            let _ = write!(out, "\n### `{path}`\n\n");
            if around.1.iter().any(|known| known.path == key.path && known.doc == key.doc) {
                let _ = writeln!(out, "Same as `{}{}`.", around.0, key.path);
                continue;
            }
            let default = match (key.default, key.required) {
                (Some(""), _) => "empty by default".to_owned(),
                (Some(text), _) => format!("default `{text}`"),
                (None, true) => "required".to_owned(),
                (None, false) => "unset by default".to_owned(),
            };
            let _ = write!(out, "{}\n\nMust be {}; {default}", key.doc, key.kind.allowed());
            if self.has_overrides && above.is_empty() {
                let reload = if key.reload == Reload::Live { "can be changed without a restart" } else { "needs a restart" };
                let _ = write!(out, "; {reload}; environment `{}`", key.env());
            }
            if key.has_file_form() {
                let _ = write!(out, "; or read it from a file with `{path}_file`");
            }
            out.push_str(".\n");
            self.describe(out, key.kind.fields(), &format!("{path}{}", key.kind.separator()), (above, keys));
        }
    }
}
