//! The first admin token. A cluster that requires tokens and has none could never be given one, so it is bootstrapped with one. Only the
//! bootstrapping daemon's data directory holds it.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;

use isochrone_config::{AuthMode, NodeSettings, Right};
use sha2::{Digest, Sha256};

/// Writes a token with all rights to `first-token`, and returns its entry for the cluster file. Returns an empty string if the node file
/// already gives an operator access.
///
/// # Errors
/// If the file cannot be written. The cluster is then not bootstrapped.
pub(super) fn issue(settings: &NodeSettings, secret: [u128; 2]) -> io::Result<String> {
    if settings.auth.mode != Some(AuthMode::Tokens) || settings.auth.token.iter().any(|token| token.allows_everywhere(Right::Admin)) {
        return Ok(String::new());
    }
    let path = settings.node.data_dir.join("first-token");
    let mut file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(&path)?;
    // An earlier bootstrap attempt may still succeed, so reuse the token that it wrote.
    let mut token = String::new();
    file.read_to_string(&mut token)?;
    if token.trim().is_empty() {
        token = format!("{:032x}{:032x}", secret[0], secret[1]);
        file.write_all(format!("{token}\n").as_bytes())?;
    }
    file.sync_all()?;
    File::open(&settings.node.data_dir)?.sync_all()?;
    tracing::info!(file = %path.display(), "the cluster's first token has all rights: pass this file to commands as --token-file");
    let rights = r#"[{ namespace = "*", allow = ["read", "write", "admin"] }]"#;
    Ok(format!(
        "[[token]]\nname = \"first\"\nsha256 = \"{}\"\nrights = {rights}\n",
        Sha256::digest(token.trim()).iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    ))
}
