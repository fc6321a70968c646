//! The shape of a settings file as data: one [`KeySpec`] a key, from which the strict check, the nearest-key proposals, the
//! example file, the reference and `config show` are all made.

use std::fmt::Write as _;

use crate::kind::Kind;
use crate::nearest::nearest;

/// When a changed value takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reload {
    /// At a reload.
    Live,
    /// At the next start.
    Restart,
}

/// One key: all that is known about it.
#[derive(Debug, Clone, Copy)]
pub struct KeySpec {
    /// The dotted path in its file; in an array of tables the field's name alone.
    pub path: &'static str,
    /// Type and range.
    pub kind: Kind,
    /// The default, written as in the environment; `None` when it stays unset or has to be given.
    pub default: Option<&'static str>,
    /// For a key without a default: a value to show in the example file.
    pub example: &'static str,
    /// Whether it has to be given.
    pub required: bool,
    /// Whether a value is hidden wherever settings are shown. A single text may also be kept in a file of its own named by `<key>_file`.
    pub secret: bool,
    /// In an array of tables: whether no two tables have the same value of it.
    pub unique: bool,
    /// Keys that have to be given when this one is.
    pub needs: &'static [&'static str],
    /// When a change takes effect.
    pub reload: Reload,
    /// What it does and why the default is what it is.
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

    /// Whether a secret may stand in its value.
    pub(crate) fn holds_secret(&self) -> bool {
        self.secret || self.kind.fields().iter().any(Self::holds_secret)
    }

    /// The environment variable that overrides it.
    #[must_use]
    pub fn env(&self) -> String {
        env_name(self.path)
    }
}

/// Two lists of keys as one, for the table of a kind that has both; `N` is the sum of their lengths.
pub(crate) const fn joined<const N: usize>(first: &[KeySpec], second: &[KeySpec]) -> [KeySpec; N] {
    let mut all = [first[0]; N];
    let mut i = 0;
    while i < N {
        all[i] = if i < first.len() { first[i] } else { second[i - first.len()] };
        i += 1;
    }
    all
}

/// The environment variable of that dotted path.
pub(crate) fn env_name(path: &str) -> String {
    format!("ISOCHRONE__{}", path.replace('.', "__").to_uppercase())
}

/// A group of keys and why they belong together.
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
    /// What the file is for: the head of the example file.
    pub doc: &'static str,
    /// Whether the environment and flags override it. Else a change takes effect when the file is applied.
    pub has_overrides: bool,
    /// Its sections.
    pub sections: &'static [Section],
}

/// What a name stands for.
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
        self.sections.iter().find_map(|section| find_among(section.keys, path))
    }

    /// Whether keys live below that path.
    pub(crate) fn is_section(&self, path: &str) -> bool {
        self.keys().any(|key| key.path.strip_prefix(path).is_some_and(|rest| rest.starts_with('.')))
    }

    /// The known key or section nearest to an unknown path.
    pub(crate) fn nearest(&self, path: &str) -> Option<String> {
        let sections = self.sections.iter().map(|s| s.name.to_owned()).filter(|name| !name.is_empty());
        nearest(path, self.sections.iter().flat_map(|s| names_among(s.keys)).chain(sections))
    }

    /// The reference of every key as Markdown: type and range, default, environment variable, reload, reason.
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

    /// Keys and all below them. Fields that the table around theirs has as well were described there.
    fn describe(&self, out: &mut String, keys: &'static [KeySpec], above: &str, around: (&str, &'static [KeySpec])) {
        for key in keys {
            let path = format!("{above}{}", key.path);
            let _ = write!(out, "\n### `{path}`\n\n");
            if around.1.iter().any(|known| known.path == key.path && known.doc == key.doc) {
                let _ = writeln!(out, "As `{}{}`.", around.0, key.path);
                continue;
            }
            let default = match (key.default, key.required) {
                (Some(""), _) => "empty by default".to_owned(),
                (Some(text), _) => format!("default `{text}`"),
                (None, true) => "has to be given".to_owned(),
                (None, false) => "unset by default".to_owned(),
            };
            let _ = write!(out, "{}\n\nMust be {}; {default}", key.doc, key.kind.allowed());
            if self.has_overrides && above.is_empty() {
                let reload = if key.reload == Reload::Live { "reloads" } else { "needs a restart" };
                let _ = write!(out, "; {reload}; environment `{}`", key.env());
            }
            if key.has_file_form() {
                let _ = write!(out, "; or name a file that holds it with `{path}_file`");
            }
            out.push_str(".\n");
            self.describe(out, key.kind.fields(), &format!("{path}{}", key.kind.step()), (above, keys));
        }
    }
}
