//! Layered settings: defaults, then the file, then the environment, then flags. Each layer is validated strictly on its own. The `config`
//! crate then merges the layers and deserializes the typed settings, with nothing left to coerce.

use std::path::Path;

use config::{Config, ConfigError, Environment, Map, Source};
use serde::de::DeserializeOwned;

use crate::key_spec::{KeySpec, env_name};
use crate::problem::{Fault, Origin, Problem};
use crate::schema::Schema;
use crate::strict::{ParsedSource, SourceValues, SourcedValue, defaults, read_override};
use crate::value::{Value, from_text};

/// The prefix of every environment variable that overrides a setting.
const ENV_PREFIX: &str = "ISOCHRONE__";

/// One layer's values, as a source for the `config` crate.
#[derive(Debug, Clone)]
struct SettingsLayer(SourceValues);

impl Source for SettingsLayer {
    fn clone_into_box(&self) -> Box<dyn Source + Send + Sync> {
        Box::new(self.clone())
    }

    fn collect(&self) -> Result<Map<String, config::Value>, ConfigError> {
        Ok(self.0.iter().map(|(path, placed)| ((*path).to_owned(), placed.value.to_config())).collect())
    }
}

/// Reads the settings from the environment. Variables without the prefix are ignored.
pub(crate) fn read_env(schema: &Schema, env: impl Iterator<Item = (String, String)>) -> Vec<ParsedSource> {
    let ours = env.filter(|(name, _)| name.get(..ENV_PREFIX.len()).is_some_and(|head| head.eq_ignore_ascii_case(ENV_PREFIX)));
    let exact = |name: &str| name.bytes().all(|b| b.is_ascii_uppercase() || b.is_ascii_digit() || b == b'_');
    let (spelled, misspelled): (Vec<_>, Vec<_>) = ours.partition(|(name, _)| exact(name));
    let mut sources: Vec<ParsedSource> = misspelled.into_iter().map(|(name, _)| misspelled_variable(schema, &name)).collect();
    // Values stay strings (`try_parsing(false)`), because the key's kind decides how each is parsed.
    let source = Environment::with_prefix("ISOCHRONE").prefix_separator("__").separator("__").try_parsing(false);
    for (path, value) in source.source(Some(spelled.into_iter().collect())).collect().unwrap_or_default() {
        let text = value.into_string().unwrap_or_default();
        sources.push(read_override(schema, &path, &text, Origin::Env(env_name(&path))));
    }
    sources
}

/// Rejects a variable that is not in upper case. The `config` crate ignores case, and would silently pick one of two spellings.
fn misspelled_variable(schema: &Schema, name: &str) -> ParsedSource {
    let path = name[ENV_PREFIX.len()..].to_lowercase().replace("__", ".");
    let nearest = schema.nearest(&path).map(|path| env_name(&path));
    let problem = Problem { origin: Origin::Env(name.to_owned()), key: path, value: None, fault: Fault::Unknown { nearest } };
    ParsedSource { problems: vec![problem], ..ParsedSource::default() }
}

/// Reads flags in order. The last value for a key wins.
pub(crate) fn read_flags(schema: &Schema, flags: &[(String, String)]) -> Vec<ParsedSource> {
    flags.iter().map(|(path, text)| read_override(schema, path, text, Origin::Flag(path.clone()))).collect()
}

/// The result of merging all layers.
pub(crate) struct MergedLayers {
    /// The value that won, by key, with its origin.
    pub(crate) values: SourceValues,
    pub(crate) problems: Vec<Problem>,
    layers: Vec<SourceValues>,
    has_syntax_errors: bool,
}

/// Merges `sources` over the defaults. Later ones take precedence.
pub(crate) fn merge(schema: &Schema, sources: Vec<ParsedSource>) -> MergedLayers {
    let mut merged =
        MergedLayers { values: defaults(schema), problems: Vec::new(), layers: vec![defaults(schema)], has_syntax_errors: false };
    for source in sources {
        merged.values.extend(source.values.clone());
        merged.layers.push(source.values);
        merged.problems.extend(source.problems);
        merged.has_syntax_errors |= source.has_syntax_errors;
    }
    merged
}

impl MergedLayers {
    /// Whether a problem is already recorded for this key or a part of it.
    fn is_faulty(&self, path: &str) -> bool {
        let below = |key: &str| key.strip_prefix(path).is_some_and(|rest| matches!(rest.chars().next(), None | Some('[' | '.' | '_')));
        self.problems.iter().any(|problem| below(&problem.key))
    }

    /// Records a rule violation at the first of `keys`, unless one of them already has a problem.
    pub(crate) fn report_violation(&mut self, keys: &[&str], rule: String) {
        if self.has_syntax_errors || keys.iter().any(|key| self.is_faulty(key)) {
            return;
        }
        let Some(&key) = keys.first() else { return };
        let placed = self.values.get(key);
        let origin = placed.map_or(Origin::Default, |p| p.origin.clone());
        let value = placed.map(|p| &p.value).filter(|value| !matches!(value, Value::Tables(_))).map(Value::to_string);
        self.problems.push(Problem { origin, key: key.to_owned(), value, fault: Fault::Rule(rule) });
    }

    /// Reports missing keys that are required, or that another key needs. Their examples serve as placeholders, so validation can
    /// continue.
    pub(crate) fn complete(&mut self, schema: &Schema, file: Option<&Path>) {
        let given = self.values.clone();
        for key in schema.keys() {
            if key.required && !given.contains_key(key.path) {
                self.report_missing(key, file);
            }
            let lacking: Vec<&str> = key.needs.iter().copied().filter(|needed| !given.contains_key(needed)).collect();
            if given.contains_key(key.path) && !lacking.is_empty() {
                self.report_violation(&[&[key.path], key.needs].concat(), format!("needs {} as well", lacking.join(" and ")));
                lacking.iter().filter_map(|needed| schema.key(needed)).for_each(|needed| self.use_placeholder(needed));
            }
        }
    }

    fn report_missing(&mut self, key: &'static KeySpec, file: Option<&Path>) {
        if !self.has_syntax_errors && !self.is_faulty(key.path) {
            let origin = file.map_or(Origin::Default, |path| Origin::File { path: path.to_owned(), line: None });
            let fault = Fault::Missing { allowed: key.kind.allowed() };
            self.problems.push(Problem { origin, key: key.path.to_owned(), value: None, fault });
        }
        self.use_placeholder(key);
    }

    /// Uses the key's example as a placeholder, so that deserialization succeeds. The recorded problems prevent the result from being
    /// used.
    fn use_placeholder(&mut self, key: &'static KeySpec) {
        let Some(value) = from_text(&key.kind, key.example, Path::new("")) else { return };
        let placed = SourcedValue { value, origin: Origin::Default };
        self.layers.push(SourceValues::from([(key.path, placed)]));
    }

    /// Deserializes the typed settings.
    pub(crate) fn deserialize<T: DeserializeOwned>(&mut self) -> Option<T> {
        let layers = self.layers.iter().fold(Config::builder(), |builder, layer| builder.add_source(SettingsLayer(layer.clone())));
        match layers.build().and_then(Config::try_deserialize) {
            Ok(settings) => Some(settings),
            Err(error) => {
                let fault = Fault::Rule(format!("invalid settings: {error}"));
                self.problems.push(Problem { origin: Origin::Default, key: String::new(), value: None, fault });
                None
            }
        }
    }
}
