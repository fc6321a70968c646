//! Builds this daemon's responses to survey requests.

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_council::run_long;
use isochrone_edge::{ClusterSurvey, HealthLevel, Operator};
use isochrone_ident::lock;

use super::messages::{CertificateDates, DaemonReport, DaemonSummary, ReportedLink, ReportedView, SurveyRequest, encode};
use super::{DaemonSurvey, SurveySources, machine, port_probe, regions};

impl DaemonSurvey {
    pub(super) async fn respond(&self, request: SurveyRequest) -> Option<Bytes> {
        Some(match request {
            SurveyRequest::Brief => encode(&self.summary()),
            SurveyRequest::Report { since } => {
                let (hour, hot_keys) = (lock(&self.hour).since(since), lock(&self.hot_keys).hottest());
                encode(&DaemonReport { hour, hot_keys, ..self.report()? })
            }
            SurveyRequest::Probe { address } => {
                let settings = &self.sources.settings;
                encode(&port_probe::probe(settings.peer.listen.ip(), None, address, settings.survey.timeout.duration() / 2).await)
            }
            SurveyRequest::Tokens => encode(&self.sources.tokens.of_machine()),
            SurveyRequest::RevokeToken { name } => {
                encode(&run_long(|| self.sources.tokens.revoke(&name)).map_err(|error| error.to_string()))
            }
            SurveyRequest::Examine => encode(&self.report_with_measurements().await?),
        })
    }

    pub(super) fn summary(&self) -> DaemonSummary {
        DaemonSummary {
            url: self.sources.settings.survey.public_url.clone(),
            state: regions::state_name(self.state()).to_owned(),
            requests_per_second: lock(&self.hour).newest().map(|point| point.requests),
            signing: lock(&self.renewal).signing,
        }
    }

    fn report(&self) -> Option<DaemonReport> {
        let node = &self.sources.node;
        let (status, health) = (node.status(), node.health()?);
        let mut certificates = vec![CertificateDates::new("peer.cert".to_owned(), node.mesh().certificate_validity())];
        certificates.extend(lock(&self.certificates).iter().cloned());
        let level = match health.level {
            HealthLevel::Good => "good",
            HealthLevel::Warn => "warn",
            HealthLevel::Bad => "bad",
        };
        let (acme_names, certificate_problems) = self.certificate_problems();
        let region_cache_bytes = status.members.iter().find(|member| member.me).and_then(|me| {
            let region = status.members.iter().filter(|member| member.region == me.region).map(|member| u64::from(member.capacity));
            self.sources.settings.store.evictable_bytes.as_u64().saturating_mul(region.sum()).checked_div(me.capacity.into())
        });
        Some(DaemonReport {
            acme_names,
            region_cache_bytes,
            certificate_problems,
            refused_commands: isochrone_command::RedisBackend::refused_commands(node).list(),
            lock_patterns: isochrone_command::RedisBackend::lock_patterns(node),
            remote_waits: node.remote_waits(),
            brief: self.summary(),
            level: level.to_owned(),
            sentence: health.sentence,
            version: status.version,
            uptime_ms: status.uptime_ms,
            keys: status.store.keys,
            disk_bytes: status.store.disk_bytes,
            disk_bytes_max: status.store.disk_bytes_max,
            backlog: status.replication.backlog,
            view: ReportedView {
                members: status.members.into_iter().map(|member| member.node).collect(),
                leader: status.council.leader,
                revision: status.council.revision,
                epochs: [status.placement.epoch_eventual, status.placement.epoch_strong],
            },
            links: self.links(),
            backup: super::backups::last(node),
            certificates,
            renewal_fault: self.renewal_fault().map(str::to_owned),
            is_renewal_overdue: self.is_renewal_overdue(),
            lacks_seeds: !self.sources.settings.emulation.enabled && status.checks.iter().any(|check| check.name == "seeds"),
            ..DaemonReport::default()
        })
    }

    fn links(&self) -> Vec<ReportedLink> {
        let (mesh, members) = (self.sources.node.mesh(), self.sources.node.surveyed_members());
        let peers = mesh.peers();
        let link = |peer: &isochrone_gossip::Peer| ReportedLink {
            node: peer.identity.node.to_string(),
            state: peer.link.state.as_str().to_owned(),
            round_trip_ms: peer.round_trip.map(|trip| trip.as_micros() as f64 / 1e3),
            loss_permille: peer.link.loss_permille,
            clock_offset_ms: peer.clock_offset_ms,
            sent_bytes: mesh.sent_bytes(peer.identity.node),
        };
        members.iter().filter_map(|member| peers.get(member.node)).map(link).collect()
    }

    /// A report with measurements. Probes only the members' ports, or the seeds' while no other member is known.
    async fn report_with_measurements(&self) -> Option<DaemonReport> {
        let SurveySources { node, settings, .. } = &self.sources;
        let within = settings.survey.timeout.duration() / 2;
        let others = node.surveyed_members().into_iter().filter(|member| member.node != node.mesh().me().identity.node);
        let mut ports: Vec<_> = others.map(|member| (Some(member.node.to_string()), member.address)).collect();
        if ports.is_empty() {
            ports.extend(settings.peer.join.iter().map(|seed| (None, seed.clone())));
        }
        let probes = join_all(ports.into_iter().map(|(node, address)| port_probe::probe(settings.peer.listen.ip(), node, address, within)));
        let (probes, machine, ()) =
            tokio::join!(probes, machine::measure(settings, &self.disk_benchmark_lock, within), self.check_renewal());
        Some(DaemonReport { machine: Some(machine), knocks: probes, ..self.report()? })
    }
}
