//! Layered settings: defaults, then the file, then the environment, then flags. Each layer is validated strictly on its own. The `config`
//! crate merges the layers and deserializes the typed settings. It keeps each value's layer, which leads to the line in a message.

use std::path::Path;
use std::sync::Arc;

use config::{Config, ConfigError, Environment, Map, Source, ValueKind};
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
struct SettingsLayer {
    /// Its position among the layers. To the `config` crate, that is the origin of its values.
    index: usize,
    values: Arc<SourceValues>,
}

impl Source for SettingsLayer {
    fn clone_into_box(&self) -> Box<dyn Source + Send + Sync> {
        Box::new(self.clone())
    }

    fn collect(&self) -> Result<Map<String, config::Value>, ConfigError> {
        let origin = self.index.to_string();
        Ok(self.values.iter().map(|(path, placed)| ((*path).to_owned(), placed.value.to_config(Some(&origin)))).collect())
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
    config: Result<Config, ConfigError>,
    placeholders: SourceValues,
    has_syntax_errors: bool,
}

/// Merges `sources` over the defaults. Later ones take precedence.
pub(crate) fn merge(schema: &Schema, sources: Vec<ParsedSource>) -> MergedLayers {
    let mut layers = vec![SettingsLayer { index: 0, values: Arc::new(defaults(schema)) }];
    let mut problems = Vec::new();
    let mut has_syntax_errors = false;
    for source in sources {
        layers.push(SettingsLayer { index: layers.len(), values: Arc::new(source.values) });
        problems.extend(source.problems);
        has_syntax_errors |= source.has_syntax_errors;
    }
    let config = layers.iter().cloned().fold(Config::builder(), |builder, layer| builder.add_source(layer)).build();
    let winner = |key: &'static KeySpec| {
        let merged = key.path.split('.').try_fold(&config.as_ref().ok()?.cache, child)?;
        Some((key.path, layers.get(layer_of(merged)?)?.values.get(key.path)?.clone()))
    };
    let values = schema.keys().filter_map(winner).collect();
    MergedLayers { values, problems, config, placeholders: SourceValues::new(), has_syntax_errors }
}

fn child<'a>(parent: &'a config::Value, name: &str) -> Option<&'a config::Value> {
    match &parent.kind {
        ValueKind::Table(fields) => fields.get(name),
        _ => None,
    }
}

/// The index of the layer that a merged value comes from. For a table, it is the last layer that set a field.
fn layer_of(merged: &config::Value) -> Option<usize> {
    match &merged.kind {
        ValueKind::Table(fields) => fields.values().filter_map(layer_of).max(),
        _ => merged.origin()?.parse().ok(),
    }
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
        self.placeholders.insert(key.path, placed);
    }

    /// Deserializes the typed settings.
    pub(crate) fn deserialize<T: DeserializeOwned>(&mut self) -> Option<T> {
        match self.try_deserialize() {
            Ok(settings) => Some(settings),
            Err(error) => {
                let fault = Fault::Rule(format!("invalid settings: {error}"));
                self.problems.push(Problem { origin: Origin::Default, key: String::new(), value: None, fault });
                None
            }
        }
    }

    fn try_deserialize<T: DeserializeOwned>(&self) -> Result<T, String> {
        let merged = self.config.as_ref().map_err(ToString::to_string)?.clone();
        let placeholders = SettingsLayer { index: 0, values: Arc::new(self.placeholders.clone()) };
        let config = Config::builder().add_source(placeholders).add_source(merged).build();
        config.and_then(Config::try_deserialize).map_err(|error| error.to_string())
    }
}
