//! Large files that are asked for once pass by small pages that are asked for all the time.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::origin::Origin;
use super::proxies::ours;
use crate::Failure;
use crate::setup::Setup;
use crate::table::Table;
use crate::wire::{self, Wire};
use crate::zipf::Zipf;

const PATIENCE: Duration = Duration::from_secs(60);
/// Pages of 8 KiB, a sixth of the cache.
const PAGES: u64 = 20_000;
const SKEW: f64 = 0.99;
/// Requests of which a hit ratio is made.
const ASKED: u32 = 100_000;
const FILM_MIB: u64 = 32;

pub(super) fn measure(setup: &Setup, dir: &Path, passing_gib: u64) -> Result<Table, Failure> {
    let origin = Origin::start(dir)?;
    let cache_mib = passing_gib * 1024 / 10;
    let proxy = ours(setup, dir, origin.at.address, cache_mib)?;
    let address = proxy.plain.address;
    let (mut wire, pages, mut chance) = (Wire::connect(address, PATIENCE)?, Zipf::new(PAGES, SKEW), SmallRng::seed_from_u64(1));
    // All are stored first: a ratio that still rises by itself would hide what the films cost.
    (0..=PAGES).try_for_each(|page| wire.ask(&wire::get(&format!("/page/{page}"))).map(drop))?;
    let mut round = |is_over: &dyn Fn(u32) -> bool| -> Result<f64, Failure> {
        let (mut asked, mut hits) = (0, 0_u32);
        while !is_over(asked) {
            let answer = wire.ask(&wire::get(&format!("/page/{}", pages.sample(&mut chance))))?;
            hits += u32::from(answer.field("cache-status").is_some_and(|status| status.contains("hit")));
            asked += 1;
        }
        Ok(f64::from(hits) / f64::from(asked.max(1)))
    };
    let all = |asked: u32| asked >= ASKED;
    let before = round(&all)?;
    let is_over = AtomicBool::new(false);
    let (during, films) = thread::scope(|scope| {
        let films = scope.spawn(|| {
            let seen = watch_films(address, passing_gib * 1024 / FILM_MIB);
            is_over.store(true, Ordering::Relaxed);
            seen
        });
        (round(&|_| is_over.load(Ordering::Relaxed)), films.join().map_err(|_| "the one who watches films panicked"))
    });
    films??;
    let (during, after) = (during?, round(&all)?);
    let mut table = Table::of_targets(format!("{passing_gib} GiB of films pass {PAGES} pages of 8 KiB in a cache of {cache_mib} MiB"));
    table.note("hit ratio of the pages before", format!("{:.1} %", before * 100.0));
    for (when, seen) in [("meanwhile", during), ("after", after)] {
        table.judge(
            format!("hit ratio {when}"),
            format!(">= {:.1} %", before * 95.0),
            format!("{:.1} %", seen * 100.0),
            seen >= before * 0.95,
        );
    }
    Ok(table)
}

/// Each film whole, and once.
fn watch_films(address: SocketAddr, films: u64) -> Result<(), Failure> {
    let mut wire = Wire::connect(address, PATIENCE)?;
    for film in 0..films {
        let answer = wire.ask(&wire::get(&format!("/film/{film}")))?;
        if answer.body.len() as u64 != FILM_MIB << 20 {
            return Err(format!("a film came with {} bytes and status {}", answer.body.len(), answer.status).into());
        }
    }
    Ok(())
}
