//! Which daemons get the load, and what their answers mean.

use clap::Args;
use http::{HeaderMap, Method};
use isochrone_edge::RegionList;

use crate::cli::args::DaemonAccess;
use crate::cli::client::{ApiRequest, DaemonClient, RetryPatience};
use crate::cli::failure::{CommandFailure, ExitReason};
use crate::cli::output::tell;

#[derive(Debug, Args)]
pub(super) struct TargetArgs {
    /// Client APIs of daemons. Where one is given, those that its /v1/regions lists are used too, and get the token.
    #[arg(long, env = "ISOCHRONE_URL", default_value = "http://127.0.0.1:8080", value_delimiter = ',')]
    url: Vec<String>,
    /// Use no daemon but that of --url.
    #[arg(long)]
    only: bool,
    #[command(flatten)]
    pub(super) access: DaemonAccess,
}

#[derive(Clone)]
pub(super) struct TargetDaemon {
    pub(super) url: String,
    /// `None` for a release that does not tell.
    pub(super) region: Option<String>,
    client: DaemonClient,
}

/// What became of one request that was sent once.
pub(super) enum TryOutcome {
    Done {
        is_created: bool,
        headers: HeaderMap,
        body: Vec<u8>,
    },
    Absent,
    PreconditionFailed,
    /// It is promised that nothing was applied.
    NotApplied(CommandFailure),
    Unknown(CommandFailure),
}

impl TargetArgs {
    /// # Errors
    /// When a daemon that was named cannot be asked.
    pub(super) async fn find(&self, connections: usize) -> Result<Vec<TargetDaemon>, CommandFailure> {
        let daemon = |url: &str, region| -> Result<_, CommandFailure> {
            let url = url.trim().trim_end_matches('/').to_owned();
            Ok(TargetDaemon { client: DaemonClient::new(&url, &self.access, RetryPatience::NONE, connections)?, url, region })
        };
        let (mut daemons, mut list) = (Vec::new(), None);
        for url in &self.url {
            let named = daemon(url, None)?;
            list = named.regions().await?;
            daemons.push(TargetDaemon { region: list.as_ref().map(|list| list.here.clone()), ..named });
        }
        let Some(list) = list.filter(|_| daemons.len() == 1 && !self.only) else { return Ok(daemons) };
        for region in list.regions.iter().filter(|region| region.name != list.here || region.daemons.len() > 1) {
            for listed in &region.daemons {
                match &listed.url {
                    None => tell(&format!("no survey.public_url is known of a daemon in {}: --url takes several", region.name)),
                    Some(url) if daemons.iter().any(|known| known.url == *url) => {}
                    Some(url) if daemons[0].url.starts_with("https:") && !url.starts_with("https:") => {
                        tell(&format!("{url:?} is left out, since it is not HTTPS: --url takes several"));
                    }
                    Some(url) => daemons.push(daemon(url, Some(region.name.clone()))?),
                }
            }
        }
        Ok(daemons)
    }
}

impl TargetDaemon {
    /// `None` where it has no such list.
    pub(super) async fn regions(&self) -> Result<Option<RegionList>, CommandFailure> {
        match self.client.json(&ApiRequest::new(Method::GET, "/v1/regions")).await {
            Err(failure) if failure.exit == ExitReason::Absent => Ok(None),
            answer => Ok(serde_json::from_value(answer?).ok()),
        }
    }

    /// # Errors
    /// A refusal that no repeat would change, such as a missing right or namespace.
    pub(super) async fn try_once(&self, ask: &ApiRequest) -> Result<TryOutcome, CommandFailure> {
        let failure = match self.client.send(ask).await {
            Ok(mut answer) => {
                let (is_created, headers) = (answer.status() == 201, std::mem::take(answer.headers_mut()));
                return Ok(match answer.bytes().await {
                    Ok(body) => TryOutcome::Done { is_created, headers, body: body.into() },
                    Err(error) => TryOutcome::Unknown(self.client.broke_off(&error)),
                });
            }
            Err(failure) => failure,
        };
        // Only a daemon's own 503 promises anything, not a load balancer's.
        match (failure.problem.as_ref().and_then(|problem| problem["status"].as_u64()), failure.kind()) {
            (_, Some("not-found")) => Ok(TryOutcome::Absent),
            (_, Some("precondition-failed")) => Ok(TryOutcome::PreconditionFailed),
            (Some(408 | 429 | 503), Some(_)) => Ok(TryOutcome::NotApplied(failure)),
            (None, _) if failure.exit == ExitReason::Unreachable => Ok(TryOutcome::NotApplied(failure)),
            (None, _) if failure.exit == ExitReason::Absent => Err(failure),
            (None | Some(500..=504), _) | (_, Some("request-in-progress")) => Ok(TryOutcome::Unknown(failure)),
            _ => Err(failure),
        }
    }
}
