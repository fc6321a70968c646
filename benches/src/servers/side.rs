//! A server under the load of a case.

use std::path::Path;
use std::time::{Duration, Instant};

use super::family;
use super::h2load::H2load;
use super::paced::Paced;
use super::server::{Endpoint, Server};
use super::stretch::{Answered, Stretch};
use super::wrk::{Replay, Wrk};
use crate::Failure;
use crate::flood::{self, Request, Work};
use crate::zipf::Zipf;

/// The processor of a server that has only one.
const OWN: &str = "0";

/// The other processors, for its load generator; `None` where there is no other.
pub(crate) fn others() -> Option<String> {
    let all = std::thread::available_parallelism().map_or(1, usize::from);
    (all > 1).then(|| format!("1-{}", all - 1))
}

/// How load is made.
#[derive(Debug, Clone)]
pub(crate) enum Load {
    Wrk(Wrk),
    Replay(Replay),
    H2load(H2load),
    Paced(Paced),
    Flood { requests: Vec<Request>, connections: u32, keys: Keys },
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Keys {
    /// So many, one as often as another.
    Alike(u64),
    Popular(Zipf),
}

/// A server that takes part in a case.
#[derive(Debug, Clone)]
pub(crate) struct Side {
    pub(crate) server: Server,
    pub(crate) at: Endpoint,
    pub(crate) load: Load,
    /// Whether it runs on one processor only.
    pub(crate) is_pinned: bool,
}

impl Side {
    /// One stretch.
    pub(crate) fn measure(&self, dir: &Path, took: Duration) -> Result<Stretch, Failure> {
        if self.is_pinned {
            family::pin(self.at.pid, OWN)?;
        }
        let before = family::cpu(self.at.pid)?;
        let answered = self.answered(dir, took);
        let cpu = family::cpu(self.at.pid)?.saturating_sub(before);
        if self.is_pinned {
            let all = std::thread::available_parallelism().map_or(1, usize::from);
            family::pin(self.at.pid, &format!("0-{}", all - 1))?;
        }
        let answered = answered?;
        if answered.good == 0 {
            return Err(format!("none of {} answers was good", answered.failed).into());
        }
        Ok(Stretch { answered, cpu })
    }

    fn answered(&self, dir: &Path, took: Duration) -> Result<Answered, Failure> {
        match &self.load {
            Load::Wrk(wrk) => wrk.run(dir, took),
            Load::Replay(replay) => replay.run(dir, took),
            Load::H2load(h2load) => h2load.run(dir, took),
            Load::Paced(paced) => paced.run(took),
            Load::Flood { requests, connections, keys } => {
                let end = Instant::now() + took;
                let work = match *keys {
                    Keys::Alike(keys) => Work::Random { keys, end },
                    Keys::Popular(keys) => Work::Popular { keys, end },
                };
                flood::run_in_turn(self.at.address, *connections, requests, work).map(Answered::from)
            }
        }
    }
}
