//! Changes a record with the operator's program. The arguments are those of lego's `exec` provider, so its scripts work.

use std::path::Path;
use std::process::Stdio;

use tokio::io::AsyncReadExt;
use tokio::process::Command;

use super::{RecordChange, TxtRecord};

/// How much of the program's standard error is kept for the failure's reason.
const ERROR_BYTES_MAX: u64 = 4096;

pub(super) async fn run(program: &Path, record: &TxtRecord, change: RecordChange) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("{}: {error}", program.display());
    let mut command = Command::new(program);
    command.args([if change == RecordChange::Add { "present" } else { "cleanup" }, &record.name, &record.value]);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn().map_err(failed)?;
    let mut message = Vec::new();
    if let Some(mut stderr) = child.stderr.take() {
        (&mut stderr).take(ERROR_BYTES_MAX).read_to_end(&mut message).await.map_err(failed)?;
        tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await.map_err(failed)?;
    }
    let status = child.wait().await.map_err(failed)?;
    if status.success() { Ok(()) } else { Err(format!("{} ended with {status}: {}", program.display(), String::from_utf8_lossy(&message))) }
}
