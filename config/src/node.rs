//! Loading the node file, its environment and its flags into one set of settings.

use std::path::Path;

use crate::key_spec::Reload;
use crate::layers::{MergedLayers, merge, read_env, read_flags};
use crate::memory_budgets::machine_defaults;
use crate::problem::{Fault, Origin, Problem, Problems};
use crate::rules::RULES;
use crate::settings::{NODE, NodeSettings};
use crate::show::Effective;
use crate::strict::{ParsedSource, SecretFiles, SourceValues, read_file, read_text};

/// `init` and `join` may write these tables. A script that appends its own overrides them, although TOML forbids a table to appear twice.
const GENERATED_TABLES: [&str; 4] = ["[proxy]", "[certificates]", "[redis]", "[survey]"];

/// Valid settings, and where each came from.
#[derive(Debug, Clone)]
pub struct Loaded {
    /// The settings.
    pub settings: NodeSettings,
    /// The winning value of every key, with its origin.
    pub provenance: Provenance,
}

/// The winning value of every key that has one, with its origin.
#[derive(Debug, Clone)]
pub struct Provenance(pub(crate) SourceValues);

impl Provenance {
    /// Where the value of that key came from; [`Origin::Default`] also for a key that is unset.
    #[must_use]
    pub fn origin(&self, key: &str) -> Origin {
        self.0.get(key).map_or(Origin::Default, |placed| placed.origin.clone())
    }

    /// Shows another default for a key.
    pub(crate) fn replace_default(&mut self, key: &'static str, text: &str) {
        let mut merged = merge(&NODE, vec![crate::strict::read_override(&NODE, key, text, Origin::Default)]);
        self.0.extend(merged.values.remove_entry(key));
    }

    /// The value of that key as TOML writes it, secrets hidden; `None` when it is unset.
    #[must_use]
    pub fn value(&self, key: &str) -> Option<String> {
        self.0.get(key).map(|placed| placed.value.to_string())
    }
}

impl NodeSettings {
    /// Loads the settings, in increasing precedence: defaults, `file`, the variables in `env` that start with `ISOCHRONE__`, and `flags`.
    /// Flags are (dotted key, value) pairs, and the last one for a key wins. Reads only `file` and the secrets that `_file` keys name.
    ///
    /// # Errors
    /// [`Problems`]: every error in every layer, each with its location.
    pub fn load(file: Option<&Path>, env: impl Iterator<Item = (String, String)>, flags: &[(String, String)]) -> Result<Loaded, Problems> {
        load_file(Vec::new(), file, env.collect(), flags)
    }

    /// Like [`NodeSettings::load`], but the memory budgets suit a process that may use `memory_bytes`. The provenance has their
    /// upper bounds, and the settings have what fits.
    ///
    /// # Errors
    /// [`Problems`]: every error in every layer, each with its location.
    pub fn load_for_machine(
        file: Option<&Path>,
        env: impl Iterator<Item = (String, String)>,
        flags: &[(String, String)],
        memory_bytes: u64,
    ) -> Result<Loaded, Problems> {
        let mut loaded = load_file(machine_defaults(memory_bytes), file, env.collect(), flags)?;
        loaded.settings.fit_memory(memory_bytes);
        Ok(loaded)
    }

    /// Like [`NodeSettings::load`], but takes the file's text. `path` is used in errors, and relative paths are resolved against its
    /// directory.
    ///
    /// # Errors
    /// [`Problems`]: every error in every layer, each with its location.
    pub fn parse(
        text: &str,
        path: &Path,
        env: impl Iterator<Item = (String, String)>,
        flags: &[(String, String)],
    ) -> Result<Loaded, Problems> {
        load_layers(Vec::new(), Some((path, text)), env.collect(), flags)
    }
}

/// It is not generic, so that its large deserializer is compiled once, and in this crate.
fn load_file(
    defaults: Vec<ParsedSource>,
    file: Option<&Path>,
    env: Vec<(String, String)>,
    flags: &[(String, String)],
) -> Result<Loaded, Problems> {
    let Some(path) = file else { return load_layers(defaults, None, env, flags) };
    let text = read_text(path).map_err(Problems::one)?;
    load_layers(defaults, Some((path, &text)), env, flags)
}

/// `defaults` override those of the schema.
fn load_layers(
    defaults: Vec<ParsedSource>,
    file: Option<(&Path, &str)>,
    env: Vec<(String, String)>,
    flags: &[(String, String)],
) -> Result<Loaded, Problems> {
    let mut sources = defaults;
    if let Some((path, text)) = file {
        sources.extend(split_repeated_tables(text).map(|layer| read_file(&NODE, &layer, path, SecretFiles::Follow)));
    }
    sources.extend(read_env(&NODE, env.into_iter()));
    sources.extend(read_flags(&NODE, flags));
    let mut merged = merge(&NODE, sources);
    merged.complete(&NODE, file.map(|(path, _)| path));
    let settings = merged.deserialize::<NodeSettings>();
    settings.iter().for_each(|settings| check_rules(&mut merged, settings));
    Problems::none_of(merged.problems)?;
    let settings = settings.ok_or_else(|| Problems::one(deserialization_failed()))?;
    Ok(Loaded { settings, provenance: Provenance(merged.values) })
}

/// Returns the text without the second appearance of each of the [`GENERATED_TABLES`], and those tables alone. Lines keep their numbers.
fn split_repeated_tables(text: &str) -> [String; 2] {
    let mut layers = [String::new(), String::new()];
    let mut seen = Vec::new();
    let mut is_repeated = false;
    for line in text.split_inclusive('\n') {
        let code = line.split('#').next().unwrap_or_default().trim();
        if code.starts_with('[') {
            is_repeated = seen.contains(&code);
            if !is_repeated && GENERATED_TABLES.contains(&code) {
                seen.push(code);
            }
        }
        layers[usize::from(is_repeated)].push_str(line);
        layers[usize::from(!is_repeated)].push('\n');
    }
    layers
}

/// The fallback error for failed deserialization. [`MergedLayers::deserialize`] records the real cause, so this is never the only problem.
pub(crate) fn deserialization_failed() -> Problem {
    Problem { origin: Origin::Default, key: String::new(), value: None, fault: Fault::Rule("could not load the settings".to_owned()) }
}

fn check_rules(merged: &mut MergedLayers, settings: &NodeSettings) {
    for rule in RULES {
        if let Some(what) = (rule.violation)(settings) {
            merged.report_violation(rule.keys, what);
        }
    }
}

impl Loaded {
    /// Every key with its effective value and its origin.
    #[must_use]
    pub fn effective(&self) -> Effective {
        Effective::of(&NODE, &self.provenance.0)
    }
}

/// One key whose value differs between two sets of settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyChange {
    /// The dotted key.
    pub key: &'static str,
    /// The old value as TOML writes it, secrets hidden; `None` when it was unset.
    pub from: Option<String>,
    /// The new value, likewise. A change of secrets alone shows the same text twice.
    pub to: Option<String>,
}

/// The changed settings, split by whether a reload applies them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReloadDiff {
    /// Keys that take effect now.
    pub live: Vec<KeyChange>,
    /// Keys that need a restart, and keep their old value until then.
    pub restart: Vec<KeyChange>,
}

/// Compares the running settings with newly loaded ones, in schema order. A changed file at the same path does not count as a changed
/// key: the code that uses a certificate watches its file (rule M4).
#[must_use]
pub fn reload_diff(old: &Loaded, new: &Loaded) -> ReloadDiff {
    let mut diff = ReloadDiff::default();
    for key in NODE.keys() {
        let value = |loaded: &Loaded| loaded.provenance.0.get(key.path).map(|placed| placed.value.clone());
        if value(old) == value(new) {
            continue;
        }
        let change = KeyChange { key: key.path, from: old.provenance.value(key.path), to: new.provenance.value(key.path) };
        match key.reload {
            Reload::Live => diff.live.push(change),
            Reload::Restart => diff.restart.push(change),
        }
    }
    diff
}
