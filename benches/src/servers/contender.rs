//! A server under the load of a case.

use std::path::Path;
use std::time::Duration;

use super::h2load::H2load;
use super::paced::Paced;
use super::process_tree;
use super::sample::{LoadResult, Sample};
use super::server::{Endpoint, Server};
use super::wrk::{Replay, Wrk};
use crate::Failure;

/// The load generator and its parameters.
#[derive(Debug, Clone)]
pub(crate) enum Load {
    Wrk(Wrk),
    Replay(Replay),
    H2load(H2load),
    Paced(Paced),
}

/// A server that takes part in a case.
#[derive(Debug, Clone)]
pub(crate) struct Contender {
    pub(crate) server: Server,
    pub(crate) at: Endpoint,
    pub(crate) load: Load,
}

impl Contender {
    /// Runs the load for `took`, and returns one sample.
    pub(crate) fn measure(&self, dir: &Path, took: Duration) -> Result<Sample, Failure> {
        let before = process_tree::cpu(self.at.pid)?;
        let result = self.run_load(dir, took);
        let cpu = process_tree::cpu(self.at.pid)?.saturating_sub(before);
        let result = result?;
        if result.succeeded == 0 {
            return Err(format!("all {} requests failed", result.failed).into());
        }
        Ok(Sample { result, cpu })
    }

    fn run_load(&self, dir: &Path, took: Duration) -> Result<LoadResult, Failure> {
        match &self.load {
            Load::Wrk(wrk) => wrk.run(dir, took),
            Load::Replay(replay) => replay.run(dir, took),
            Load::H2load(h2load) => h2load.run(dir, took),
            Load::Paced(paced) => paced.run(took),
        }
    }
}
