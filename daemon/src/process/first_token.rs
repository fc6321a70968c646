//! A cluster that asks for tokens and has none could never be given one. So it is founded with one, which only its founder's data directory holds.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;

use isochrone_config::{AuthMode, NodeSettings, Right};
use sha2::{Digest, Sha256};

/// Puts a token with all rights into `first-token`, and gives its entry for the cluster file; nothing where the node file lets an operator in.
///
/// # Errors
/// When the file cannot be written: the cluster is not founded then.
pub(super) fn issue(settings: &NodeSettings, secret: [u128; 2]) -> io::Result<String> {
    if settings.auth.mode != Some(AuthMode::Tokens) || settings.auth.token.iter().any(|token| token.allows_everywhere(Right::Admin)) {
        return Ok(String::new());
    }
    let path = settings.node.data_dir.join("first-token");
    let mut file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(&path)?;
    // An earlier try at founding may still succeed, with the token that it wrote.
    let mut token = String::new();
    file.read_to_string(&mut token)?;
    if token.trim().is_empty() {
        token = format!("{:032x}{:032x}", secret[0], secret[1]);
        file.write_all(format!("{token}\n").as_bytes())?;
    }
    file.sync_all()?;
    File::open(&settings.node.data_dir)?.sync_all()?;
    tracing::info!(file = %path.display(), "the cluster's first token has all rights: give this file to commands as --token-file");
    let rights = r#"[{ namespace = "*", allow = ["read", "write", "admin"] }]"#;
    Ok(format!(
        "[[token]]\nname = \"first\"\nsha256 = \"{}\"\nrights = {rights}\n",
        Sha256::digest(token.trim()).iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    ))
}
