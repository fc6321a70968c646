//! `cargo roll`: builds a release from the git history, and tests a rolling upgrade from it to the working tree.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use clap::Parser;
use tests::upgrade::purges::roll_proxies;
use tests::upgrade::record::record;
use tests::upgrade::roll::{RollPlan, roll};

type RollResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// Upgrades a cluster under load from a release to the working tree, rolls it back, and upgrades it again.
#[derive(Parser)]
struct RollArgs {
    /// The release: a commit or a tag.
    #[arg(default_value = "afe621a")]
    commit: String,
    /// Use this binary of the release instead of building it.
    #[arg(long)]
    old_binary: Option<PathBuf>,
    /// Use this binary instead of building the working tree.
    #[arg(long, env = "ISOCHRONE_BINARY")]
    new_binary: Option<PathBuf>,
    /// The number of requests to serve with each mix of versions.
    #[arg(long, default_value_t = 300)]
    requests: usize,
    /// Roll seven proxies in this mesh instead, and check their purges.
    #[arg(long, value_name = "MESH", value_parser = ["full", "sparse"], conflicts_with_all = ["record", "requests"])]
    proxies: Option<String>,
    /// Do not roll: record the release's messages and a data directory into tests/releases.
    #[arg(long)]
    record: bool,
}

fn main() -> ExitCode {
    let Err(error) = run(RollArgs::parse()) else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

fn run(args: RollArgs) -> RollResult<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().ok_or("the tests package is not in a workspace")?;
    let given = |path: PathBuf| path.canonicalize().map_err(|error| format!("{}: {error}", path.display()).into());
    let old = args.old_binary.map_or_else(|| build_release(root, &resolve(root, &args.commit)?), given)?;
    if args.record {
        return record(&old, &isochrone_pins::releases_dir().join(resolve(root, &args.commit)?));
    }
    let new = args.new_binary.map_or_else(|| build(root, root), given)?;
    let plan = RollPlan { old: &old, new: &new, requests: args.requests };
    if let Some(mesh) = args.proxies {
        roll_proxies(&plan, &mesh);
        return Ok(());
    }
    match roll(&plan) {
        0 => Ok(()),
        failed => Err(format!("{failed} requests failed although no daemon had crashed").into()),
    }
}

fn resolve(root: &Path, commit: &str) -> RollResult<String> {
    let found = output(Command::new("git").current_dir(root).args(["rev-parse", "--short=7", "--verify", &format!("{commit}^{{commit}}")]));
    found
        .map_err(|error| format!("`{commit}` was not found in the history; a shallow clone needs `git fetch --unshallow` ({error})").into())
}

/// The files get the commit's date, so a second run builds nothing.
fn build_release(root: &Path, commit: &str) -> RollResult<PathBuf> {
    let tree = root.join("target/releases").join(commit);
    std::fs::create_dir_all(&tree)?;
    output(Command::new("git").current_dir(root).args(["archive", commit, "--output"]).arg(tree.join("source.tar")))?;
    output(Command::new("tar").current_dir(&tree).args(["-xf", "source.tar"]))?;
    build(root, &tree)
}

/// Cargo runs in the workspace root. Inside a release's tree it would merge both `.cargo/config.toml` files, whose aliases conflict.
fn build(root: &Path, tree: &Path) -> RollResult<PathBuf> {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(root).args(["build", "--locked", "--package", "isochrone", "--bin", "isochrone"]);
    output(cargo.arg("--manifest-path").arg(tree.join("Cargo.toml")).arg("--target-dir").arg(tree.join("target")))?;
    Ok(tree.join("target/debug/isochrone"))
}

fn output(command: &mut Command) -> RollResult<String> {
    let ended = command.stderr(std::process::Stdio::inherit()).output().map_err(|error| format!("{command:?}: {error}"))?;
    if ended.status.success() {
        Ok(String::from_utf8(ended.stdout)?.trim().to_owned())
    } else {
        Err(format!("{command:?}: {}", ended.status).into())
    }
}
