//! One round: a fault under load, and the checks once the cluster has caught up.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use isochrone_command::admin::DepartureOrder;
use tokio::time::sleep;

use super::RoundFault::{
    Crash, CrashBesideRestart, CrashInPartition, LongAbsence, LongPartition, Move, PacketLoss, Partition, Replacement, Restart,
};
use super::patterns::{Applications, LIMITERS, RegionState, TAGS};
use super::{ApiCall, Deployment, Links, REPLICAS, Report, RoundFault, Wrong};
use crate::redis::{CACHE, DATA, Reply};

const CLIENTS_PER_REGION: usize = 6;
/// The rows of the slow database that are in use at a time.
const ROW_RACES: usize = 8;
const CATCH_UP_MAX: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(200);
/// The model leaves out the small keys, which take about a tenth of the space.
const MODEL_PERCENT_MIN: u64 = 80;

/// All faults.
pub const FAULTS: [RoundFault; 10] =
    [Restart, Crash, CrashBesideRestart, CrashInPartition, Partition, LongPartition, LongAbsence, PacketLoss, Move, Replacement];

impl RoundFault {
    pub(super) const fn is_crash(self) -> bool {
        matches!(self, Crash | CrashBesideRestart | CrashInPartition | Replacement)
    }
}

impl<D: Deployment> Applications<'_, D> {
    /// Runs the applications during one fault at `daemon`, and judges every region afterwards.
    pub async fn round(&self, fault: RoundFault, daemon: usize) {
        let regions = self.scale.regions;
        self.regions.replace((0..regions).map(|_| RegionState::default()).collect());
        let wrong_before = self.report.borrow().wrong.len();
        join_all((0..regions).map(|region| self.fill_hot_keys(region))).await;
        self.catch_up().await;
        join_all((0..regions).map(|region| self.use_hot_keys(region))).await;
        sleep(POLL).await;
        let loses_replicas = regions > REPLICAS && matches!(fault, Partition | LongPartition);
        self.is_exact.set(!fault.is_crash() && !loses_replicas);
        let is_over = &Cell::new(false);
        let hot_client = |region| async move {
            while !is_over.get() {
                self.use_hot_keys(region).await;
                sleep(POLL).await;
            }
        };
        let client = |number: usize| async move {
            while !is_over.get() {
                self.step(number % regions, number / regions).await;
                sleep(Duration::from_millis(self.below(60) as u64)).await;
            }
        };
        let row_client = |_| async move {
            while !is_over.get() {
                self.race_for_row().await;
            }
        };
        let inject = async {
            sleep(Duration::from_millis(500 + self.below(1000) as u64)).await;
            tracing::info!(now = ?self.now(), ?fault, daemon, "begins");
            self.inject(fault, daemon).await;
            if matches!(fault, Move | Replacement) {
                // During these faults, one daemon holds all of its region's keys.
                let shortfall = self.scale.cache_bytes().saturating_sub(self.scale.budgets[daemon % regions]);
                self.history.borrow_mut().make_space(shortfall);
            }
            tracing::info!(now = ?self.now(), ?fault, daemon, "ends");
            sleep(Duration::from_millis(self.below(1000) as u64)).await;
            is_over.set(true);
        };
        let clients = join_all((0..regions * CLIENTS_PER_REGION).map(client));
        tokio::join!(biased; inject, clients, join_all((0..regions).map(hot_client)), join_all((0..ROW_RACES).map(row_client)));
        self.is_exact.set(true);
        self.verify().await;
        join_all((0..regions).map(|region| self.verify_hot_keys(region, fault, daemon))).await;
        let mut report = self.report.borrow_mut();
        report.rounds += 1;
        for (_, detail) in &mut report.wrong[wrong_before..] {
            detail.push_str(&format!(" ({fault:?} of daemon {daemon})"));
        }
    }

    /// Ends the run.
    pub fn finish(self) -> Report {
        let Report { hits, model_hits, .. } = *self.report.borrow();
        if self.scale.replicates_values && 100 * hits < MODEL_PERCENT_MIN * model_hits {
            self.wrong(Wrong::ColdCache, format_args!("{hits} hits, where the model has {model_hits}"));
        }
        self.report.into_inner()
    }

    async fn inject(&self, fault: RoundFault, daemon: usize) {
        let percent_min = if matches!(fault, LongPartition | LongAbsence) { 130 } else { 10 };
        let lasts = self.scale.log_age * (percent_min + self.below(50) as u32) / 100;
        match fault {
            Restart | LongAbsence => {
                self.stop(daemon).await;
                sleep(lasts).await;
                self.start(daemon).await;
            }
            Crash => self.crash(daemon, lasts).await,
            CrashBesideRestart => {
                let other = (daemon + 1) % self.scale.daemons();
                self.stop(other).await;
                sleep(lasts / 2).await;
                self.crash(daemon, lasts / 2).await;
                self.start(other).await;
            }
            CrashInPartition => {
                let region = self.below(self.scale.regions);
                self.deployment.set_links(region, Links::Cut);
                sleep(lasts / 2).await;
                let heal = async {
                    sleep(lasts).await;
                    self.deployment.set_links(region, Links::Healthy);
                };
                tokio::join!(biased; self.crash(daemon, lasts / 2), heal);
            }
            Partition | LongPartition | PacketLoss => {
                self.deployment.set_links(daemon % self.scale.regions, if fault == PacketLoss { Links::Lossy } else { Links::Cut });
                sleep(lasts).await;
                self.deployment.set_links(daemon % self.scale.regions, Links::Healthy);
            }
            Move => self.move_away_and_back(daemon).await,
            Replacement => {
                let lost = self.kill(daemon).await;
                sleep(lasts).await;
                self.deployment.remove(daemon).await;
                self.allow_loss_of_durable_writes(daemon, &lost);
                self.start(daemon).await;
                self.allow_loss(&lost);
            }
        }
    }

    /// A disk that is destroyed may have the only copy of its last writes, and so of a part of a transaction.
    fn allow_loss_of_durable_writes(&self, daemon: usize, lost: &std::ops::Range<Duration>) {
        let regions = self.scale.regions;
        let may_be_lost = |(region, at): &(usize, Duration)| lost.contains(at) && (*region == daemon % regions || regions > REPLICAS);
        self.tagged.borrow_mut().retain(|_, writes| !writes.iter().any(may_be_lost));
    }

    async fn move_away_and_back(&self, daemon: usize) {
        let epoch = self.deployment.placement(daemon).await.epoch_eventual;
        self.deployment.order_departure(daemon, DepartureOrder::Begin).await;
        while self.deployment.placement(daemon).await.slots_moving == 0 {
            sleep(Duration::from_millis(10)).await;
        }
        self.deployment.order_departure(daemon, DepartureOrder::Cancel).await;
        let deadline = self.now() + CATCH_UP_MAX;
        while self.now() < deadline {
            let placement = self.deployment.placement(daemon).await;
            if placement.epoch_eventual >= epoch + 2 && placement.slots_moving == 0 {
                return;
            }
            sleep(POLL).await;
        }
        self.wrong(Wrong::NoProgress, "the data has not moved back");
    }

    async fn stop(&self, daemon: usize) {
        self.is_up[daemon].set(false);
        while self.in_flight[daemon].get() > 0 {
            sleep(Duration::from_millis(1)).await;
        }
        self.deployment.stop(daemon).await;
    }

    async fn start(&self, daemon: usize) {
        self.deployment.start(daemon).await;
        self.is_up[daemon].set(true);
    }

    /// Returns the time in which acknowledged writes may be lost.
    async fn kill(&self, daemon: usize) -> std::ops::Range<Duration> {
        self.is_up[daemon].set(false);
        let from = self.now().saturating_sub(self.scale.loss_window);
        self.deployment.kill(daemon).await;
        // Its last responses may still be in flight.
        from..self.now() + self.scale.loss_window
    }

    async fn crash(&self, daemon: usize, lasts: Duration) {
        let lost = self.kill(daemon).await;
        sleep(lasts).await;
        self.start(daemon).await;
        self.allow_loss(&lost);
    }

    /// Waits until the age of their reads says that every daemon has all writes so far.
    pub(super) async fn catch_up(&self) -> Option<()> {
        let began = self.now();
        let is_current = |probe: usize| async move {
            let waited = self.now() - began;
            let reply = self
                .deployment
                .call(probe % self.scale.daemons(), format!("probe{}", probe / self.scale.daemons()), ApiCall::Get)
                .await
                .ok()?;
            Some(reply.age? + POLL / 4 < waited)
        };
        while self.now() < began + CATCH_UP_MAX {
            sleep(POLL).await;
            // With this many keys, each daemon is a replica of one.
            if join_all((0..16 * self.scale.daemons()).map(is_current)).await.into_iter().all(|is_current| is_current == Some(true)) {
                return Some(());
            }
        }
        self.wrong(Wrong::NoProgress, "the cluster has not caught up");
        None
    }

    async fn verify(&self) -> Option<()> {
        self.catch_up().await?;
        self.verify_rows().await;
        self.delete_matching().await?;
        for tag in 0..TAGS {
            self.invalidate(self.below(self.scale.regions), tag).await?;
        }
        self.catch_up().await?;
        self.caught_up_at.set(self.now());
        self.history.borrow_mut().settle();
        let entries = Vec::from_iter(self.tagged.take().into_keys());
        let mut served = BTreeMap::new();
        for region in 0..self.scale.regions {
            self.verify_values(region, &mut served).await?;
            for limiter in 0..2 * LIMITERS {
                self.check_limiter(region, [CACHE, DATA][limiter % 2], limiter / 2).await?;
            }
            let replies = self.pipeline(region, DATA, entries.iter().map(|entry| format!("EXISTS {entry}")).collect()).await?;
            for (entry, _) in entries.iter().zip(replies).filter(|(_, reply)| reply.number() != Some(0)) {
                self.wrong(Wrong::EscapedEntry, format_args!("region {region} still has {entry}"));
            }
        }
        join_all((0..self.scale.daemons()).map(|daemon| self.verify_api(daemon))).await;
        self.verify_agreement().await
    }

    /// Pages and hashes both count, because eviction policies divide the space between them differently.
    fn count_read(&self, key: &str, is_hit: bool) {
        let mut report = self.report.borrow_mut();
        report.reads += 1;
        report.hits += u64::from(is_hit);
        report.model_hits += u64::from(self.history.borrow().is_in_model(key));
    }

    /// `served` has the pages that other regions have served.
    async fn verify_values(&self, region: usize, served: &mut BTreeMap<String, u64>) -> Option<()> {
        let mut keys = self.history.borrow().keys();
        keys.retain(|key| !key.starts_with("map"));
        let hashes = Vec::from_iter(keys.iter().filter(|key| key.starts_with("hash")));
        let replies = self.pipeline(region, CACHE, hashes.iter().map(|key| format!("HKEYS {key}")).collect()).await?;
        for (key, fields) in hashes.iter().zip(replies) {
            self.check_fields(region, key, &fields);
            self.count_read(key, fields != Reply::Array(Vec::new()));
        }
        let read = |key: &String| if key.starts_with("hash") { format!("HGET {key} extra") } else { format!("GETRANGE {key} 0 11") };
        let replies = self.pipeline(region, CACHE, keys.iter().map(read).collect()).await?;
        let history = self.history.borrow();
        for (key, reply) in keys.iter().zip(replies) {
            let latest = history.latest(key);
            if key.starts_with("page") && latest.iter().all(|write| write.serial.is_some()) {
                self.count_read(key, reply.number().is_some());
            }
            let Some(serial) = reply.number() else { continue };
            if !latest.iter().any(|write| write.serial == Some(serial)) {
                self.wrong(Wrong::OldValue, format_args!("region {region} serves {serial} for {key}, after {latest:?}"));
            } else if let Some(other) = served.insert(key.clone(), serial).filter(|other| *other != serial && key.starts_with("page")) {
                self.wrong(Wrong::OldValue, format_args!("region {region} serves {serial} for {key}, and another region {other}"));
            }
        }
        Some(())
    }
}
