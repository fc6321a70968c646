//! Installs programs that Debian lacks from conda-forge.

use std::path::PathBuf;
use std::process::Command;

use crate::Failure;

/// The path of the program that is named like its package. If it is missing, prints a notice and installs it under `target/tools`.
pub(crate) fn ensure(package: &str, version: &str) -> Result<PathBuf, Failure> {
    let prefix = std::path::absolute(format!("target/tools/{package}-{version}"))?;
    let program = prefix.join("bin").join(package);
    if program.is_file() {
        return Ok(program);
    }
    println!("{package} is missing: installing it from conda-forge into {}.\n", prefix.display());
    let mut command = Command::new("micromamba");
    command.args(["create", "--quiet", "--yes", "--channel", "conda-forge", "--prefix"]).arg(&prefix).arg(format!("{package}={version}"));
    let output = command.output().map_err(|error| format!("{package} comes from conda-forge: install micromamba ({error})"))?;
    if !program.is_file() {
        return Err(format!("{package} cannot be installed:\n{}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(program)
}
