//! Records the commit that is built, for `--version`. Without a Git checkout, as in a container build, set `ISOCHRONE_COMMIT`.
//! Also lets the linker merge identical functions in a release build.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Crates that are optimised one by one each have their own copy of a generic function. lld, gold and mold can keep one of them.
const MERGE_IDENTICAL_CODE: &str = "-Wl,--icf=all";

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn checked_out_commit() -> Option<String> {
    // A source archive may be unpacked inside some other repository.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    // The reflog changes with every commit and checkout. Cargo would rerun this script in every build for a path that does not exist.
    for name in ["HEAD", "logs/HEAD"] {
        if let Some(path) = git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=7", "HEAD"])
}

/// Whether an empty program links with this argument, for the target and with the linker of this build.
fn linker_accepts(argument: &str) -> Option<bool> {
    let directory = PathBuf::from(env::var_os("OUT_DIR")?);
    let source = directory.join("empty.rs");
    std::fs::write(&source, "fn main() {}").ok()?;
    let mut rustc = Command::new(env::var_os("RUSTC")?);
    rustc.arg(source).arg("--out-dir").arg(directory).arg("--target").arg(env::var_os("TARGET")?);
    rustc.args(env::var("CARGO_ENCODED_RUSTFLAGS").ok()?.split('\x1f').filter(|flag| !flag.is_empty()));
    if let Ok(linker) = env::var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }
    Some(rustc.arg(format!("-Clink-arg={argument}")).output().ok()?.status.success())
}

fn main() {
    if env::var("PROFILE").is_ok_and(|profile| profile == "release") && linker_accepts(MERGE_IDENTICAL_CODE) == Some(true) {
        println!("cargo::rustc-link-arg-bins={MERGE_IDENTICAL_CODE}");
    }
    println!("cargo::rerun-if-env-changed=ISOCHRONE_COMMIT");
    let given = env::var("ISOCHRONE_COMMIT").ok().filter(|commit| !commit.is_empty());
    println!("cargo::rustc-env=ISOCHRONE_COMMIT={}", given.or_else(checked_out_commit).as_deref().unwrap_or("unknown"));
}
