//! `isochrone config`.

use std::path::{Path, PathBuf};

use isochrone_config::{CLUSTER, ClusterSpec, NodeSettings, Problems};
use isochrone_server::process::load_settings;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::args::{ConfigCommand, OutputFormat};
use super::failure::{CommandFailure, ExitReason};
use super::named_files::CertificateCheck;
use super::output::show;

/// `isochrone config`.
///
/// # Errors
/// If a file or the token is invalid. All problems in the files are listed.
pub(crate) fn config(command: &ConfigCommand, format: OutputFormat) -> Result<(), CommandFailure> {
    match command {
        ConfigCommand::Check { files } => check(files, format),
        ConfigCommand::Show { config, settings } => {
            config.as_deref().map_or(Ok(()), ensure_exists)?;
            if let Some(path) = config
                && FileKind::of(path, &isochrone_text::plain_syntax(&super::text_file::read(path).unwrap_or_default())) == FileKind::Cluster
            {
                return super::sites::show_origins(&ClusterSpec::read(path).map_err(|problems| invalid(&problems))?.0, format);
            }
            let loaded = load_settings(config.as_deref(), environment(), settings).map_err(|problems| invalid(&problems))?;
            let effective = loaded.effective();
            show(format, &effective.to_json(), |_| effective.to_string())?;
            Ok(())
        }
        ConfigCommand::HashToken => hash_token(format),
    }
}

/// The environment variables that are valid UTF-8. No other can be a setting.
pub(super) fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// Checks that the file exists, so that a missing file gets a different exit code from an invalid one.
pub(super) fn ensure_exists(path: &Path) -> Result<(), CommandFailure> {
    std::fs::metadata(path).map(drop).map_err(|error| CommandFailure::file("read", path, &error))
}

/// The error for invalid settings, listing every problem.
pub(super) fn invalid(problems: &Problems) -> CommandFailure {
    let list: Vec<String> = problems.list().iter().map(ToString::to_string).collect();
    let mut failure = CommandFailure::failed("invalid settings", format!("\n{}", indented(&list)));
    failure.problem = Some(json!({"problems": list}));
    failure
}

fn indented(list: &[String]) -> String {
    list.iter().map(|problem| format!("  {}", problem.replace('\n', "\n  "))).collect::<Vec<_>>().join("\n")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileKind {
    Node,
    Cluster,
}

impl FileKind {
    const fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Cluster => "cluster",
        }
    }

    /// Detects the kind of a file from its top-level keys, or from its name if it has none.
    fn of(path: &Path, text: &str) -> Self {
        let keys: Vec<String> =
            toml::de::DeTable::parse_recoverable(text).0.get_ref().keys().map(|key| key.get_ref().to_string()).collect();
        let is_of_cluster = |key: &String| CLUSTER.keys().any(|known| known.path == key);
        let is_cluster = match keys.is_empty() {
            true => path.file_name().is_some_and(|name| name.to_string_lossy().contains("cluster")),
            false => keys.iter().any(is_of_cluster),
        };
        if is_cluster { Self::Cluster } else { Self::Node }
    }
}

/// Validates each file on its own, with the certificates that it refers to. The environment is ignored.
fn check(files: &[PathBuf], format: OutputFormat) -> Result<(), CommandFailure> {
    let mut checked = Vec::new();
    let mut wrong = 0;
    for path in files {
        let CheckedFile { kind, problems, notes } = check_file(path)?;
        wrong += usize::from(!problems.is_empty());
        let file = path.display().to_string();
        checked.push(json!({"file": file, "kind": kind.name(), "ok": problems.is_empty(), "problems": problems, "notes": notes}));
    }
    show(format, &Value::Array(checked), |checked| checked.as_array().into_iter().flatten().map(checked_text).collect())?;
    if wrong > 0 {
        return Err(CommandFailure::failed("invalid settings", format!("{wrong} of {} files have errors", files.len())));
    }
    Ok(())
}

/// The result of validating one file.
struct CheckedFile {
    kind: FileKind,
    /// Errors.
    problems: Vec<String>,
    /// Warnings: settings that can have no effect, or that could not be checked.
    notes: Vec<String>,
}

fn check_file(path: &Path) -> Result<CheckedFile, CommandFailure> {
    let text = isochrone_text::plain_syntax(&super::text_file::read(path).map_err(|error| CommandFailure::file("read", path, &error))?);
    let kind = FileKind::of(path, &text);
    let list = |problems: Problems| problems.list().iter().map(ToString::to_string).collect();
    let (problems, notes) = match kind {
        FileKind::Cluster => match ClusterSpec::read(path) {
            Ok((spec, _)) => match isochrone_server::sites::check_origins(&spec) {
                Ok(notes) => (Vec::new(), [spec.notes(), notes].concat()),
                Err(faults) => (faults.lines().map(str::to_owned).collect(), Vec::new()),
            },
            Err(problems) => (list(problems), Vec::new()),
        },
        FileKind::Node => match NodeSettings::parse(&text, path, std::iter::empty(), &[]) {
            Ok(loaded) => {
                let CertificateCheck { problems, notes } = CertificateCheck::run(&loaded);
                (problems.iter().map(ToString::to_string).collect(), notes)
            }
            Err(problems) => (list(problems), Vec::new()),
        },
    };
    Ok(CheckedFile { kind, problems, notes })
}

fn checked_text(checked: &Value) -> String {
    let (file, kind) = (checked["file"].as_str().unwrap_or_default(), checked["kind"].as_str().unwrap_or_default());
    let lines =
        |of: &str| -> Vec<String> { checked[of].as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect() };
    let (problems, notes) = (lines("problems"), lines("notes"));
    if problems.is_empty() {
        let notes = if notes.is_empty() { String::new() } else { format!("{}\n", indented(&notes)) };
        format!("{file}: a valid {kind} file\n{notes}")
    } else {
        format!("{file}: a {kind} file with errors\n{}\n", indented(&problems))
    }
}

fn hash_token(format: OutputFormat) -> Result<(), CommandFailure> {
    let typed = super::text_file::read_from(std::io::stdin())
        .map_err(|error| CommandFailure::failed("cannot read the token", error.to_string()))?;
    let hash = hash(&typed)?;
    show(format, &json!({"sha256": hash}), |_| hash.clone())?;
    Ok(())
}

/// The hash of a token for configuration files: the hexadecimal SHA-256 of the trimmed token.
fn hash(typed: &str) -> Result<String, CommandFailure> {
    let token = isochrone_text::trim(typed);
    if token.is_empty() || token.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err(CommandFailure::new(ExitReason::Usage, "invalid token", "expected one line without whitespace on stdin")
            .advise("Generate one: `openssl rand -hex 32 | tee token | isochrone config hash-token`"));
    }
    Ok(Sha256::digest(token.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect())
}

#[cfg(test)]
mod tests {
    use isochrone_config::TokenHash;
    use isochrone_gossip::PeerIdentity;
    use isochrone_gossip::certs::{CA_VALIDITY, create_ca, issue_node};
    use isochrone_ident::{ClusterName, NodeId, Region};

    use super::super::wall_now;
    use super::*;

    #[test]
    fn a_token_hashes_to_the_form_used_in_files() {
        let sum = hash("secret\n").expect("a token");
        assert_eq!(sum, "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b");
        assert!(sum.parse::<TokenHash>().is_ok());
        assert!(hash(" \n").is_err() && hash("a b").is_err());
    }

    #[test]
    fn the_kind_of_a_file_is_detected_from_its_keys() {
        let kind = |name: &str, text: &str| FileKind::of(Path::new(name), text);
        assert_eq!(kind("a.toml", "[node]\nregion = \"x\""), FileKind::Node);
        assert_eq!(kind("a.toml", "[[namespace]]\nname = \"x\""), FileKind::Cluster);
        assert_eq!(kind("cluster.toml", "# nothing yet"), FileKind::Cluster);
        assert_eq!(kind("node.toml", "# nothing yet"), FileKind::Node);
        assert_eq!(kind("node.toml", "= broken"), FileKind::Node);
    }

    #[test]
    fn a_node_file_is_valid_only_if_its_certificates_are() {
        let dir = tempfile::tempdir().expect("a directory");
        let (path, now) = (dir.path().join("node.toml"), wall_now());
        let (cluster, region) = (ClusterName::new("isochrone").expect("a name"), Region::new("us-east").expect("a name"));
        let ca = create_ca(&cluster, now, CA_VALIDITY).expect("made");
        let own = issue_node(&ca, &PeerIdentity { cluster, region, node: NodeId(7) }, &[], now, CA_VALIDITY).expect("made");
        ca.write(dir.path(), "ca").expect("written");
        own.write(dir.path(), "node").expect("written");
        let problems = |region: &str| {
            let peer = "[peer]\nca = \"ca.crt\"\ncert = \"node.crt\"\nkey = \"node.key\"\n";
            std::fs::write(&path, format!("[node]\nregion = {region:?}\n{peer}")).expect("written");
            check_file(&path).expect("readable").problems.join("\n")
        };
        assert_eq!(problems("us-east"), "");
        assert!(problems("eu-west").contains("region us-east"), "{}", problems("eu-west"));
        std::fs::remove_file(dir.path().join("node.key")).expect("removed");
        assert!(problems("us-east").contains("node.toml:6: peer.key = "), "{}", problems("us-east"));
    }

    #[test]
    fn every_error_in_a_file_is_reported() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("node.toml");
        std::fs::write(&path, "[node]\nregion = \"us-east\"\n[http]\nlisten = 5\n[htpt]\nx = 1\n").expect("written");
        let CheckedFile { kind, problems, .. } = check_file(&path).expect("readable");
        assert_eq!(kind, FileKind::Node);
        assert!(problems.len() >= 2, "{problems:?}");
        assert!(check(&[path], OutputFormat::Json).is_err());
    }
}
