//! Strict parsing of one source of settings. A file is parsed with line numbers and without coercion: a quoted number is a string, 1.5 is
//! not an integer, and an unknown key is an error. Valid values are passed on with the right type.

mod nested;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::path::{Path, PathBuf};

use toml::Spanned;
use toml::de::{DeString, DeTable, DeValue};

use crate::key_spec::{KeySpec, Kind, env_name};
use crate::problem::{Fault, Origin, Problem};
use crate::schema::{Schema, SchemaEntry};
use crate::value::{HIDDEN, Value, from_text};
use nested::ExpectedValue;

/// The maximum size of a node file, and of a cluster file as the council stores it, in bytes.
pub const FILE_BYTES_MAX: u64 = 1 << 20;

/// The maximum size of a cluster file before it is compressed, in bytes.
pub(crate) const CLUSTER_FILE_BYTES_MAX: u64 = 16 << 20;

/// The maximum size of a secret file, in bytes.
const SECRET_BYTES_MAX: u64 = 1 << 16;

/// A value and where it was written.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SourcedValue {
    pub(crate) value: Value,
    pub(crate) origin: Origin,
}

/// The values of one source by key.
pub(crate) type SourceValues = BTreeMap<&'static str, SourcedValue>;

/// The result of parsing one source.
#[derive(Debug, Default)]
pub(crate) struct ParsedSource {
    pub(crate) values: SourceValues,
    pub(crate) problems: Vec<Problem>,
    /// Whether the text had TOML syntax errors, in which case a key that seems to be missing may be present.
    pub(crate) has_syntax_errors: bool,
    /// Replacements for parts of the text, which inline the files that it references.
    pub(crate) replacements: Vec<(Range<usize>, String)>,
}

impl ParsedSource {
    /// Returns `text` with referenced files inlined. Comments, everything else and the line of each key are preserved.
    pub(crate) fn filled(&self, text: &str) -> String {
        let mut replacements: Vec<_> = self.replacements.iter().collect();
        replacements.sort_by_key(|(span, _)| span.start);
        let (mut out, mut copied) = (String::with_capacity(text.len()), 0);
        for (span, new) in replacements {
            out.extend([&text[copied..span.start], new.as_str()]);
            copied = span.end;
        }
        out.push_str(&text[copied..]);
        out
    }
}

/// Whether `_file` forms may be followed from this source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SecretFiles {
    /// They are read immediately.
    Follow,
    /// They are rejected, because the text is parsed on machines other than the one it was written on.
    Refuse,
}

/// The offsets of the source's line breaks, to map a byte offset to a line.
pub(crate) struct LineStarts(Vec<usize>);

impl LineStarts {
    fn of(text: &str) -> Self {
        Self(text.bytes().enumerate().filter(|(_, b)| *b == b'\n').map(|(i, _)| i).collect())
    }

    fn at(&self, byte: usize) -> usize {
        self.0.partition_point(|newline| *newline < byte) + 1
    }
}

/// The state of parsing one source.
pub(crate) struct StrictReader<'a> {
    schema: &'a Schema,
    text: &'a str,
    /// The source itself, without a line.
    pub(crate) origin: Origin,
    lines: LineStarts,
    pub(crate) base: PathBuf,
    secret_files: SecretFiles,
    pub(crate) out: ParsedSource,
}

/// Parses a file's text strictly. `path` is recorded in every [`Origin`], and relative paths are resolved against its directory.
pub(crate) fn read_file(schema: &Schema, text: &str, path: &Path, secret_files: SecretFiles) -> ParsedSource {
    let origin = Origin::File { path: path.to_owned(), line: None };
    let base = path.parent().map(Path::to_owned).unwrap_or_default();
    let mut reader = StrictReader { schema, text, origin, lines: LineStarts::of(text), base, secret_files, out: ParsedSource::default() };
    let (table, errors) = DeTable::parse_recoverable(text);
    for error in &errors {
        let span = error.span().unwrap_or_default();
        reader.problem(&span, String::new(), None, Fault::Syntax(one_line(error.message())));
    }
    reader.out.has_syntax_errors = !errors.is_empty();
    let syntax_error_lines: Vec<Origin> = reader.out.problems.iter().map(|p| p.origin.clone()).collect();
    reader.section(table.get_ref(), "");
    // The parser only guesses at a line with a syntax error, so drop other problems on such lines.
    reader.out.problems.retain(|p| matches!(p.fault, Fault::Syntax(_)) || !syntax_error_lines.contains(&p.origin));
    reader.out
}

/// Reads one variable or flag: a dotted path and the text that it was set to.
pub(crate) fn read_override(schema: &Schema, path: &str, text: &str, origin: Origin) -> ParsedSource {
    let is_env = matches!(origin, Origin::Env(_));
    let mut reader = StrictReader {
        schema,
        text,
        origin,
        lines: LineStarts(Vec::new()),
        base: PathBuf::new(),
        secret_files: SecretFiles::Follow,
        out: ParsedSource::default(),
    };
    let whole = 0..text.len();
    match schema.find(path) {
        Some(SchemaEntry::Key(key)) => reader.override_key(key),
        Some(SchemaEntry::SecretFile(key)) => {
            if let Some((value, _)) = reader.secret(key, path.to_owned(), &whole, text) {
                reader.insert_value(key, &whole, value);
            }
        }
        None => {
            let spell = |path: String| if is_env { env_name(&path) } else { path };
            let nearest = schema.nearest(path).map(spell);
            reader.problem(&whole, path.to_owned(), Some(snippet(&format!("{text:?}"))), Fault::Unknown { nearest });
        }
    }
    reader.out
}

/// Reads a settings file of at most [`FILE_BYTES_MAX`] bytes, and normalizes encodings and characters that come from editors or pasting.
pub(crate) fn read_text(path: &Path) -> Result<String, Problem> {
    read_text_within(path, FILE_BYTES_MAX)
}

/// The same with another limit.
pub(crate) fn read_text_within(path: &Path, bytes_max: u64) -> Result<String, Problem> {
    let why = match read_bounded(path, bytes_max) {
        Ok(text) => return Ok(isochrone_text::plain_syntax(&text)),
        Err(error) => error.to_string(),
    };
    let origin = Origin::File { path: path.to_owned(), line: None };
    Err(Problem { origin, key: String::new(), value: None, fault: Fault::Unreadable(why) })
}

fn read_bounded(path: &Path, bytes_max: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(io::Error::other(format!("it is longer than {bytes_max} bytes")));
    }
    isochrone_text::decode(&bytes).map_err(io::Error::other)
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns at most 60 characters of the input, on one line.
pub(crate) fn snippet(text: &str) -> String {
    let line = one_line(text);
    match line.char_indices().nth(60) {
        Some((cut, _)) => format!("{}...", &line[..cut]),
        None => line,
    }
}

pub(crate) fn join(prefix: &str, name: &str) -> String {
    if prefix.is_empty() { name.to_owned() } else { format!("{prefix}.{name}") }
}

impl StrictReader<'_> {
    fn origin_at(&self, span: &Range<usize>) -> Origin {
        match &self.origin {
            Origin::File { path, .. } => Origin::File { path: path.clone(), line: Some(self.lines.at(span.start)) },
            other => other.clone(),
        }
    }

    pub(crate) fn line_at(&self, span: &Range<usize>) -> Option<usize> {
        matches!(self.origin, Origin::File { .. }).then(|| self.lines.at(span.start))
    }

    pub(crate) fn problem(&mut self, span: &Range<usize>, key: String, value: Option<String>, fault: Fault) {
        let problem = Problem { origin: self.origin_at(span), key, value, fault };
        self.out.problems.push(problem);
    }

    /// Returns the source text in `span` for an error. It is hidden if it may be a secret, such as a URL with a password.
    pub(crate) fn source_text(&self, span: &Range<usize>, hidden: bool) -> Option<String> {
        let text = self.text.get(span.clone()).unwrap_or_default();
        let has_user = text.split_once("://").is_some_and(|(_, rest)| rest.contains('@'));
        Some(snippet(if hidden || has_user { HIDDEN } else { text }))
    }

    fn insert_value(&mut self, key: &KeySpec, span: &Range<usize>, value: Value) {
        let placed = SourcedValue { value, origin: self.origin_at(span) };
        if self.out.values.insert(key.path, placed).is_some_and(|_| !key.has_file_form()) {
            self.problem(span, key.path.to_owned(), None, Fault::Rule("is also set under its other name: remove one of them".to_owned()));
        }
    }

    fn section(&mut self, table: &DeTable<'_>, prefix: &str) {
        for (name, value) in table {
            let path = join(prefix, name.get_ref());
            let found = if name.get_ref().contains('.') { None } else { self.schema.find(&path) };
            match (found, value.get_ref()) {
                (Some(SchemaEntry::Key(key)), _) => self.file_key(key, name, value),
                (Some(SchemaEntry::SecretFile(key)), _) => self.file_secret(key, path, name, value),
                (None, DeValue::Table(inner)) if self.schema.is_section(&path) => self.section(inner, &path),
                (None, _) if self.schema.is_section(&path) => {
                    let allowed = format!("a section: write [{path}] and its keys below");
                    let written = self.source_text(&value.span(), false);
                    self.problem(&name.span(), path, written, Fault::Invalid { allowed });
                }
                (None, _) => self.unknown(path, name, value),
            }
        }
    }

    fn unknown(&mut self, path: String, name: &Spanned<DeString<'_>>, value: &Spanned<DeValue<'_>>) {
        let nearest = self.schema.nearest(&path);
        let written = self.unknown_key_source_text(value, false);
        self.problem(&name.span(), path, written, Fault::Unknown { nearest });
    }

    /// Returns the source text of an unknown key's value. Tables are omitted, because they may contain secrets.
    pub(crate) fn unknown_key_source_text(&self, value: &Spanned<DeValue<'_>>, hidden: bool) -> Option<String> {
        let is_table = |value: &DeValue<'_>| matches!(value, DeValue::Table(_));
        match value.get_ref() {
            DeValue::Array(items) if items.iter().any(|item| is_table(item.get_ref())) => None,
            single if is_table(single) => None,
            _ => self.source_text(&value.span(), hidden),
        }
    }

    fn file_key(&mut self, key: &'static KeySpec, name: &Spanned<DeString<'_>>, value: &Spanned<DeValue<'_>>) {
        if let Some(read) = self.value(ExpectedValue::by(key), key.path, value) {
            self.insert_value(key, &name.span(), read);
        }
    }

    fn file_secret(&mut self, key: &'static KeySpec, path: String, name: &Spanned<DeString<'_>>, value: &Spanned<DeValue<'_>>) {
        if let Some(read) = self.secret_value(key, path, &name.span(), value) {
            self.insert_value(key, &name.span(), read);
        }
    }

    /// Reads the secret that a `_file` key names, and records replacements that turn it into the plain key with that secret.
    pub(crate) fn secret_value(&mut self, key: &KeySpec, path: String, name: &Range<usize>, value: &Spanned<DeValue<'_>>) -> Option<Value> {
        let DeValue::String(file) = value.get_ref() else {
            self.problem(name, path, None, Fault::Invalid { allowed: "a path, in quotes".to_owned() });
            return None;
        };
        let (secret, text) = self.secret(key, path, name, file)?;
        self.out.replacements.push((name.clone(), key.path.rsplit('.').next().unwrap_or(key.path).to_owned()));
        self.replace_value(&value.span(), &text);
        Some(secret)
    }

    /// Records a replacement for a value that keeps the number of lines.
    pub(crate) fn replace_value(&mut self, span: &Range<usize>, text: &str) {
        // JSON's string escapes are valid TOML, but TOML also requires DEL to be escaped.
        let literal = serde_json::Value::from(text).to_string().replace('\u{7f}', "\\u007f");
        self.out.replacements.push((span.clone(), literal));
    }

    /// Reads a secret from `file`, trimming surrounding whitespace.
    fn secret(&mut self, key: &KeySpec, path: String, span: &Range<usize>, file: &str) -> Option<(Value, String)> {
        let text = self.read_referenced_file(&path, span, file, SECRET_BYTES_MAX)?;
        if let Some(value) = from_text(&key.kind, isochrone_text::trim(&text), &self.base) {
            return Some((value.hidden_if(true), isochrone_text::trim(&text).to_owned()));
        }
        let rule = format!("the content of {} must be {}", self.base.join(file).display(), key.kind.allowed());
        self.problem(span, path, Some(snippet(&format!("{file:?}"))), Fault::Rule(rule));
        None
    }

    /// Reads the file that a value names, if this source may reference files.
    pub(crate) fn read_referenced_file(&mut self, path: &str, span: &Range<usize>, file: &str, bytes_max: u64) -> Option<String> {
        let fault = if self.secret_files == SecretFiles::Refuse {
            Fault::Rule("this text is read by every daemon, and they cannot open your local files: write the value inline".to_owned())
        } else {
            match read_bounded(&self.base.join(file), bytes_max) {
                Ok(text) => return Some(text),
                Err(error) => Fault::Unreadable(error.to_string()),
            }
        };
        self.problem(span, path.to_owned(), Some(snippet(&format!("{file:?}"))), fault);
        None
    }

    /// Parses the text of a variable or flag according to its key's kind. Tables, and lists that start with a bracket, are parsed as
    /// TOML.
    fn override_key(&mut self, key: &'static KeySpec) {
        let (text, whole) = (self.text, 0..self.text.len());
        let is_list = matches!(key.kind, Kind::List { .. } | Kind::OneOrMore { .. });
        let as_toml =
            if is_list { text.starts_with('[') } else { matches!(key.kind, Kind::Tables(_) | Kind::Table { .. } | Kind::Map { .. }) };
        if as_toml && let Ok(value) = DeValue::parse(text) {
            if let Some(read) = self.value(ExpectedValue::by(key), key.path, &value) {
                self.insert_value(key, &whole, read);
            }
            return;
        }
        match from_text(&key.kind, text, &self.base) {
            Some(value) => self.insert_value(key, &whole, value.hidden_if(key.secret)),
            None => {
                let written = if key.holds_secret() { HIDDEN.to_owned() } else { snippet(&format!("{text:?}")) };
                self.problem(&whole, key.path.to_owned(), Some(written), Fault::Invalid { allowed: key.kind.allowed() });
            }
        }
    }
}

/// The default of a key, if it has one.
pub(crate) fn default_of(key: &KeySpec) -> Option<Value> {
    key.default.and_then(|text| match key.kind {
        Kind::Tables(_) => Some(Value::Tables(Vec::new())),
        _ => from_text(&key.kind, text, Path::new("")),
    })
}

/// The default of every key that has one.
pub(crate) fn defaults(schema: &Schema) -> SourceValues {
    let of = |key: &'static KeySpec| Some((key.path, SourcedValue { value: default_of(key)?, origin: Origin::Default }));
    schema.keys().filter_map(of).collect()
}
