//! Generates the commented example files from the schema, so that their keys and defaults cannot go out of date.

use std::fmt::Write as _;
use std::path::Path;

use crate::key_spec::{KeySpec, Kind, Reload};
use crate::schema::Schema;
use crate::value::from_text;

/// The column at which comments wrap.
const WIDTH: usize = 118;

impl Schema {
    /// Returns the example file: every key with its description, range and default. A line that starts with `#` and no space is a setting
    /// that is commented out because it has no default.
    #[must_use]
    pub fn example(&self) -> String {
        let mut out = String::new();
        comment(&mut out, self.doc);
        for section in self.sections {
            if !section.name.is_empty() {
                out.push('\n');
                comment(&mut out, section.doc);
                let _ = writeln!(out, "[{}]", section.name);
            }
            section.keys.iter().for_each(|key| entry(&mut out, key));
        }
        out
    }
}

/// Writes lines of at most [`WIDTH`] characters, a paragraph for each line of `text`.
fn comment(out: &mut String, text: &str) {
    for paragraph in text.lines() {
        let mut line = String::from("#");
        for word in paragraph.split(' ') {
            if line.len() + 1 + word.len() > WIDTH {
                let _ = writeln!(out, "{line}");
                line = String::from("#");
            }
            let _ = write!(line, " {word}");
        }
        let _ = writeln!(out, "{}", line.trim_end());
    }
}

fn entry(out: &mut String, key: &KeySpec) {
    out.push('\n');
    if let Kind::Tables(fields) = key.kind {
        tables(out, key.path, key.doc, fields, &[]);
        return;
    }
    comment(out, key.doc);
    let reload = if key.reload == Reload::Live { " Can be changed without a restart." } else { "" };
    comment(out, &format!("Must be {}.{reload}", key.kind.allowed()));
    comment_fields(out, key.kind.fields(), "");
    let off = if key.default.is_some() || key.required { "" } else { "#" };
    let name = key.path.rsplit('.').next().unwrap_or(key.path);
    let _ = writeln!(out, "{off}{name} = {}", default_or_example(key));
}

/// Writes one element of an array of tables, with every field. Fields that are also in `above` are listed without their descriptions.
fn tables(out: &mut String, path: &str, doc: &str, fields: &'static [KeySpec], above: &'static [KeySpec]) {
    comment(out, doc);
    let _ = writeln!(out, "#[[{path}]]");
    let is_known = |field: &KeySpec| above.iter().any(|known| known.path == field.path && known.doc == field.doc);
    let (known, new): (Vec<_>, Vec<_>) = fields.iter().partition(|field| is_known(field));
    for (i, field) in new.into_iter().enumerate() {
        out.push_str(if i == 0 { "" } else { "\n" });
        field_entry(out, path, field, fields);
    }
    if !known.is_empty() {
        out.push('\n');
        comment(out, "These settings are also available here, and are described above:");
        for field in known {
            let _ = writeln!(out, "#{} = {}", field.path, default_or_example(field));
        }
    }
}

fn field_entry(out: &mut String, path: &str, field: &KeySpec, siblings: &'static [KeySpec]) {
    if let Kind::Tables(inner) = field.kind
        && !inner.iter().all(|key| key.kind.fields().is_empty())
    {
        return tables(out, &format!("{path}.{}", field.path), field.doc, inner, siblings);
    }
    comment(out, field.doc);
    if !matches!(field.kind, Kind::Tables(_)) {
        let necessity = if field.required { " Required." } else { "" };
        comment(out, &format!("Must be {}.{necessity}", field.kind.allowed()));
    }
    comment_fields(out, field.kind.fields(), "");
    let _ = writeln!(out, "#{} = {}", field.path, default_or_example(field));
    if field.has_file_form() {
        comment(
            out,
            &format!(
                "Alternatively, read it from a file with {}_file = \"...\". The path is relative to this file's directory.",
                field.path
            ),
        );
    }
}

/// Writes a comment line for each field of an inline table.
fn comment_fields(out: &mut String, fields: &[KeySpec], above: &str) {
    for key in fields {
        comment(out, &format!("{above}{}: {} Must be {}.", key.path, key.doc, key.kind.allowed()));
        comment_fields(out, key.kind.fields(), &format!("{above}{}.", key.path));
    }
}

/// Returns the default as TOML, or the example if there is no default.
fn default_or_example(key: &KeySpec) -> String {
    let text = key.default.unwrap_or(key.example);
    match key.kind {
        Kind::Tables(fields) => {
            let inline: Vec<String> = fields.iter().map(|key| format!("{} = {}", key.path, default_or_example(key))).collect();
            format!("[{{ {} }}]", inline.join(", "))
        }
        // Examples of tables and maps are already written in TOML.
        _ => from_text(&key.kind, text, Path::new("")).map_or_else(|| text.to_owned(), |value| value.to_string()),
    }
}
