//! What the report measures. The manual's performance page describes these sizes, so change both together.

use clap::Parser;

use crate::measurements::Measurements;
use crate::setup::Setup;
use crate::{Failure, deployed, idle, proxy, redis, steady, strong, transfers, visible, wan};

/// One table of the report.
#[derive(Debug)]
pub(super) struct Section {
    pub(super) name: &'static str,
    rounds: u32,
    /// A benchmark's command line.
    options: &'static str,
    /// What a smoke test overrides.
    short_options: &'static str,
}

const fn section(name: &'static str, rounds: u32, options: &'static str, short_options: &'static str) -> Section {
    Section { name, rounds, options, short_options }
}

/// Together they take about 30 minutes on two cores.
pub(super) const SECTIONS: [Section; 20] = [
    section("proxy", 5, "proxy --only hit,private,miss,full-miss --seconds 1", ""),
    // Each round opens its connections again. In a short one, that would dominate nginx's figures.
    section("tls", 3, "proxy --only tls,http2-tls --seconds 5", "--seconds 1"),
    section("sites", 5, "proxy --only sites --scenario bare,combined --scale single --seconds 1", "--urls 100"),
    section("hit-ratio", 3, "proxy --only mixed", ""),
    section("purges", 3, "purge --rate 1000 --seconds 4", "--seconds 1"),
    section("reads", 5, "deployed http", "--seconds 1 --budget-mib 32"),
    section("redis", 3, "deployed redis --daemons 1", "--requests 10000 --budget-mib 32"),
    section("redis-neighbours", 3, "deployed redis --daemons 2", "--requests 10000 --budget-mib 32"),
    section("durable", 5, "redis --only durable --requests 50000", "--requests 2000"),
    section("collections", 3, "redis --only collections --requests 50000", "--requests 2000 --members 5000"),
    section("mixed-sizes", 3, "steady --only mixed-sizes --budget-mib 128", "--budget-mib 16"),
    section("beyond-memory", 3, "steady --only beyond-memory --budget-mib 128", "--budget-mib 64 --seconds 1"),
    section("memory", 3, "redis --only memory --keys 500000", "--keys 20000"),
    section("tags", 3, "steady --only tag --budget-mib 64", ""),
    section("restarts", 3, "steady --only restart --keys 1000000", "--keys 10000"),
    section("replication", 3, "visible --writes 40 --rate 500 --seconds 4", "--writes 5 --seconds 1"),
    section("strong-latency", 3, "wan --count 15", "--count 10"),
    section("strong-rates", 3, "strong --seconds 2", "--seconds 1"),
    section("transfers", 3, "transfers --seconds 10", "--seconds 1"),
    section("idle", 3, "idle --daemons 30 --pause 120 --seconds 20", "--daemons 6 --pause 1 --seconds 1"),
];

#[derive(Debug, Parser)]
#[command(no_binary_name = true, args_override_self = true)]
enum Workload {
    Proxy(proxy::ProxyArgs),
    Purge(proxy::regions::RegionsArgs),
    Deployed(deployed::DeployedArgs),
    Redis(redis::RedisArgs),
    Steady(steady::SteadyArgs),
    Visible(visible::VisibleArgs),
    Wan(wan::WanArgs),
    Strong(strong::StrongArgs),
    Transfers(transfers::TransfersArgs),
    Idle(idle::IdleArgs),
}

impl Section {
    /// A smoke test has two, to show that a round works after another.
    pub(super) const fn rounds(&self, is_short: bool) -> u32 {
        if is_short { 2 } else { self.rounds }
    }

    pub(super) fn options(&self, is_short: bool) -> String {
        if is_short { format!("{} {}", self.options, self.short_options) } else { self.options.to_owned() }
    }

    fn workload(&self, is_short: bool) -> Result<Workload, clap::Error> {
        Workload::try_parse_from(self.options(is_short).split_whitespace())
    }

    /// Runs the benchmark. After a failure, `measurements` keeps what was recorded before it.
    pub(super) fn measure(&self, setup: &Setup, is_short: bool, measurements: &mut Measurements) -> Result<(), Failure> {
        let rounds = self.rounds(is_short);
        match self.workload(is_short)? {
            Workload::Proxy(mut args) => {
                args.rounds = rounds;
                proxy::record(setup, &args, measurements)?;
            }
            Workload::Purge(args) => proxy::regions::record(setup, args, rounds, measurements)?,
            Workload::Deployed(args) => deployed::record(setup, &deployed::DeployedArgs { rounds, ..args }, measurements)?,
            Workload::Redis(args) => redis::record(setup, &redis::RedisArgs { rounds, ..args }, measurements)?,
            Workload::Steady(args) => steady::record(setup, &steady::SteadyArgs { rounds, ..args }, measurements)?,
            Workload::Visible(args) => visible::record(setup, args, rounds, measurements)?,
            Workload::Wan(args) => wan::record(setup, args, rounds, measurements)?,
            Workload::Strong(args) => strong::record(setup, &strong::StrongArgs { rounds, ..args }, measurements)?,
            Workload::Transfers(args) => transfers::record(setup, args, rounds, measurements)?,
            Workload::Idle(args) => idle::record(setup, args, rounds, measurements)?,
        }
        measurements.check(rounds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_section_has_valid_options_and_at_least_three_rounds() {
        for section in &SECTIONS {
            section.workload(false).expect(section.name);
            section.workload(true).expect(section.name);
            assert!(section.rounds >= 3, "{}", section.name);
        }
    }
}
