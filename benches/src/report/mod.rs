//! `report`: all figures of the manual, from one run of one build.
//!
//! ```text
//!   each section ──> a benchmark's `record` ──> benches/samples.json ──> docs/performance.md, README.md, docs/images/*-performance.svg
//! ```
//!
//! The samples are saved after each section. A section that fails does not stop the others, but the pages are only written when all
//! have succeeded.

mod pages;
mod plot;
mod samples;
mod sections;
mod spread;

use std::fs;
use std::path::Path;
use std::time::Instant;

use self::samples::{Samples, SectionSamples};
use self::sections::SECTIONS;
use crate::measurements::Measurements;
use crate::setup::Setup;
use crate::{Failure, debian, deployed, redis, steady, valkey};

const SAMPLES: &str = "benches/samples.json";
/// Where `--short` and `--only` write, in place of the repository's root.
const TRIAL_DIR: &str = "target/bench-report";
/// Each program's Debian package, name and version flag.
const PROGRAMS: [[&str; 3]; 7] = [
    ["nginx", "nginx", "-v"],
    ["varnish", "varnishd", "-V"],
    ["memcached", "memcached", "-V"],
    ["redis-tools", "redis-benchmark", "--version"],
    ["etcd-server", "etcd", "--version"],
    ["wrk", "wrk", "-v"],
    ["nghttp2-client", "h2load", "--version"],
];

/// The report's options.
#[derive(Debug, Clone, clap::Args)]
pub struct ReportArgs {
    /// Rewrite the tables and plots from the saved samples, without measuring.
    #[arg(long, conflicts_with_all = ["short", "only", "resume"])]
    pub render: bool,
    /// A smoke test with small sizes. It writes to target/bench-report, and leaves the manual alone.
    #[arg(long)]
    pub short: bool,
    /// Measure only these sections. It also leaves the manual alone.
    #[arg(long, value_delimiter = ',', value_parser = SECTIONS.map(|section| section.name))]
    pub only: Vec<String>,
    /// Measure only the sections that the last run did not complete. The binary must be the same.
    #[arg(long)]
    pub resume: bool,
}

/// Measures, saves the samples, and rewrites the pages.
///
/// # Errors
/// Fails at the end if a program is missing or a section has failed, and at once if the samples cannot be saved.
pub fn run(setup: &Setup, args: &ReportArgs) -> Result<(), Failure> {
    let is_trial = args.short || !args.only.is_empty();
    if !Path::new("benches/Cargo.toml").is_file() {
        return Err("run it in the root of the repository".into());
    }
    if cfg!(debug_assertions) && !is_trial {
        return Err("this load generator is not optimised: build it with --release, or pass --short".into());
    }
    let output = Path::new(if is_trial { TRIAL_DIR } else { "." });
    let path = output.join(SAMPLES);
    let mut samples = Samples::new(setup)?;
    if args.resume {
        let saved = Samples::load(&path)?;
        if saved.binary_xxh3 != samples.binary_xxh3 {
            return Err(format!("{} is from another binary: run without --resume", path.display()).into());
        }
        samples = saved;
    }
    println!("{}\n", samples.build);

    let mut failures = Vec::new();
    for [package, program, flag] in PROGRAMS {
        match debian::ensure(package, || debian::version(program, flag)) {
            Ok(version) => {
                samples.programs.insert(program.to_owned(), version);
            }
            Err(failure) => failures.push(failure.to_string()),
        }
    }
    match valkey::version() {
        Ok(version) => drop(samples.programs.insert("valkey-server".to_owned(), version)),
        Err(failure) => failures.push(failure.to_string()),
    }
    let run_began = Instant::now();
    for section in &SECTIONS {
        let is_selected = args.only.is_empty() || args.only.iter().any(|name| name == section.name);
        if !is_selected || samples.complete(section, args.short).is_ok() {
            continue;
        }
        let began = Instant::now();
        let mut measurements = Measurements::default();
        let result = section.measure(setup, args.short, &mut measurements);
        let took_seconds = began.elapsed().as_secs();
        println!("### {}: {took_seconds} s\n", section.name);
        match &result {
            Ok(()) => println!("{}", pages::table(&measurements)),
            Err(failure) => {
                println!("Failed: {failure}\n");
                failures.push(format!("{}: {failure}", section.name));
            }
        }
        let options = section.options(args.short);
        let saved = SectionSamples { options, took_seconds, has_failed: result.is_err(), is_resumed: args.resume, measurements };
        samples.sections.insert(section.name.to_owned(), saved);
        samples.save(&path)?;
    }
    println!("Measured for {} s. The samples are in {}.", run_began.elapsed().as_secs(), path.display());

    if !failures.is_empty() {
        return Err(format!("no page was written. Fix the following, and add --resume.\n{}", failures.join("\n")).into());
    }
    if args.only.is_empty() {
        write_pages(output, args.short)?;
    }
    Ok(())
}

/// A benchmark that prints its samples in the report's form.
#[derive(Debug, Clone, clap::Subcommand)]
pub enum SampledBenchmark {
    /// Three regions with tokens and full caches, compared with Valkey, nginx and a bare server.
    Deployed(deployed::DeployedArgs),
    /// One daemon's durable writes, large collections and memory per key, compared with Valkey.
    Redis(redis::RedisArgs),
    /// What full caches keep, send and cost, compared with Valkey and memcached.
    Steady(steady::SteadyArgs),
}

impl SampledBenchmark {
    /// Measures, and prints a table.
    ///
    /// # Errors
    /// Fails if a server cannot be started, or a request fails.
    pub fn run(&self, setup: &Setup) -> Result<(), Failure> {
        let mut measurements = Measurements::default();
        match self {
            Self::Deployed(args) => {
                // The rows of the Redis commands do not name the number of daemons.
                for daemons in &args.daemons {
                    let mut measurements = Measurements::default();
                    deployed::record(setup, &deployed::DeployedArgs { daemons: vec![*daemons], ..args.clone() }, &mut measurements)?;
                    println!("### Regions of {daemons}\n\n{}", pages::table(&measurements));
                }
            }
            Self::Redis(args) => redis::record(setup, args, &mut measurements)?,
            Self::Steady(args) => steady::record(setup, args, &mut measurements)?,
        }
        if !measurements.0.is_empty() {
            println!("{}", pages::table(&measurements));
        }
        Ok(())
    }
}

/// Rewrites the pages from the saved samples.
///
/// # Errors
/// Fails if the samples are incomplete, or a page lacks its markers.
pub fn render() -> Result<(), Failure> {
    write_pages(Path::new("."), false)
}

fn write_pages(output: &Path, is_short: bool) -> Result<(), Failure> {
    let samples = Samples::load(&output.join(SAMPLES))?;
    for (name, text) in pages::render(Path::new("."), &samples, is_short)? {
        let path = output.join(name);
        write(&path, &text)?;
        println!("Wrote {}", path.display());
    }
    Ok(())
}

fn read(path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path).map_err(|error| format!("cannot read {}: {error}", path.display()).into())
}

fn write(path: &Path, text: &str) -> Result<(), Failure> {
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    created.and_then(|()| fs::write(path, text)).map_err(|error| format!("cannot write {}: {error}", path.display()).into())
}
