//! Selects the daemons to put load on, and classifies their responses.

use clap::Args;
use http::{HeaderMap, Method};
use isochrone_edge::RegionList;

use crate::args::DaemonAccess;
use crate::client::{ApiRequest, DaemonClient, RetryPatience};
use crate::failure::{CommandFailure, ExitReason};
use crate::output::print_notice;

#[derive(Debug, Args)]
pub(super) struct TargetArgs {
    /// The daemons' client APIs. If only one is given, the daemons that its /v1/regions lists are used too, and are sent the token.
    #[arg(long, env = "ISOCHRONE_URL", default_value = "http://127.0.0.1:8080", value_delimiter = ',')]
    url: Vec<String>,
    /// Use only the daemon at --url.
    #[arg(long)]
    only: bool,
    #[command(flatten)]
    pub(super) access: DaemonAccess,
}

#[derive(Clone)]
pub(super) struct TargetDaemon {
    pub(super) url: String,
    /// `None` if the daemon's release does not report it.
    pub(super) region: Option<String>,
    client: DaemonClient,
}

/// The outcome of a single attempt at a request.
pub(super) enum AttemptOutcome {
    Done {
        is_created: bool,
        headers: HeaderMap,
        body: Vec<u8>,
    },
    Absent,
    PreconditionFailed,
    /// The request is guaranteed not to have been applied.
    NotApplied(CommandFailure),
    Unknown(CommandFailure),
}

impl TargetArgs {
    /// # Errors
    /// Fails if a daemon given in `--url` cannot be queried.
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
                    None => print_notice(&format!(
                        "skipping a daemon in {} that has no known survey.public_url; --url accepts several URLs",
                        region.name
                    )),
                    Some(url) if daemons.iter().any(|known| known.url == *url) => {}
                    Some(url) if daemons[0].url.starts_with("https:") && !url.starts_with("https:") => {
                        print_notice(&format!("skipping {url:?} because it is not HTTPS; --url accepts several URLs"));
                    }
                    Some(url) => daemons.push(daemon(url, Some(region.name.clone()))?),
                }
            }
        }
        Ok(daemons)
    }
}

impl TargetDaemon {
    /// Fetches `/v1/regions`. Returns `None` if the daemon does not provide it.
    pub(super) async fn regions(&self) -> Result<Option<RegionList>, CommandFailure> {
        match self.client.json(&ApiRequest::new(Method::GET, "/v1/regions")).await {
            Err(failure) if failure.exit == ExitReason::Absent => Ok(None),
            response => Ok(serde_json::from_value(response?).ok()),
        }
    }

    /// # Errors
    /// Fails on a permanent error, such as a missing permission or namespace.
    pub(super) async fn try_once(&self, request: &ApiRequest) -> Result<AttemptOutcome, CommandFailure> {
        let failure = match self.client.send(request).await {
            Ok(mut response) => {
                let (is_created, headers) = (response.status() == 201, std::mem::take(response.headers_mut()));
                return Ok(match response.bytes().await {
                    Ok(body) => AttemptOutcome::Done { is_created, headers, body: body.into() },
                    Err(error) => AttemptOutcome::Unknown(self.client.broke_off(&error)),
                });
            }
            Err(failure) => failure,
        };
        // Only a daemon's own 503 guarantees that nothing was applied. A load balancer's does not.
        match (failure.problem.as_ref().and_then(|problem| problem["status"].as_u64()), failure.kind()) {
            (_, Some("not-found")) => Ok(AttemptOutcome::Absent),
            (_, Some("precondition-failed")) => Ok(AttemptOutcome::PreconditionFailed),
            (Some(408 | 429 | 503), Some(_)) => Ok(AttemptOutcome::NotApplied(failure)),
            (None, _) if failure.exit == ExitReason::Unreachable => Ok(AttemptOutcome::NotApplied(failure)),
            (None, _) if failure.exit == ExitReason::Absent => Err(failure),
            (None | Some(500..=504), _) | (_, Some("request-in-progress")) => Ok(AttemptOutcome::Unknown(failure)),
            _ => Err(failure),
        }
    }
}
