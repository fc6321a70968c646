//! Implements the `[lifecycle]` settings: leaving the cluster on SIGTERM, and where renewed certificates are stored.

use std::time::Duration;

use isochrone_config::NodeSettings;
use isochrone_edge::{DepartureOrder, DepartureProgress, LifecycleOperator, Operator, OperatorRefusal};
use isochrone_gossip::RenewalOptions;
use isochrone_node::Node;
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::sleep;

use super::shutdown::ShutdownReason;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The stop timeout requested from systemd at each poll. It equals the unit's `TimeoutStopSec`, so that draining still gets the full time.
const EXTEND_TIMEOUT_MICROS: u32 = 90_000_000;

/// The renewed certificate is stored in the data directory, the only place that the daemon may write to.
pub(super) fn renewal_options(settings: &NodeSettings) -> RenewalOptions {
    let beside_key = || settings.peer.identity().map(|files| files.key.with_file_name("seal.key"));
    RenewalOptions {
        file: settings.node.data_dir.join("renewed.pem"),
        seal_key: settings.lifecycle.seal_key.clone().or_else(beside_key).unwrap_or_default(),
        check_every: settings.lifecycle.renew_check.duration(),
    }
}

/// Handles SIGTERM before the listeners drain: leaves the cluster if `lifecycle.leave_on_stop` is set.
pub(super) async fn terminate(node: &Node, settings: &NodeSettings, mut ended: watch::Receiver<Option<ShutdownReason>>) -> ShutdownReason {
    let (true, Ok(mut interrupt)) = (settings.lifecycle.leave_on_stop, signal(SignalKind::interrupt())) else {
        return ShutdownReason::Requested;
    };
    let unfinished = |why: &str| {
        ShutdownReason::Fatal(format!("this daemon has not left its cluster ({why}): keep its disk, and restart it to continue"))
    };
    tokio::select! {
        biased;
        left = leave(node) => left.map_or_else(|error| unfinished(&error.to_string()), |()| ShutdownReason::Requested),
        Ok(reason) = ended.wait_for(Option::is_some) => reason.clone().unwrap_or(ShutdownReason::Requested),
        _ = interrupt.recv() => unfinished("it was interrupted"),
        () = sleep(settings.lifecycle.leave_timeout.duration()) => unfinished("`lifecycle.leave_timeout` expired"),
    }
}

async fn leave(node: &Node) -> anyhow::Result<()> {
    let (me, mut order, mut reported) = (node.status().node.parse()?, DepartureOrder::Begin, None);
    while !matches!(reported, Some(DepartureProgress::Left | DepartureProgress::Staying)) {
        let progress = match node.departure(me, order).await {
            Err(OperatorRefusal::Conflict(why)) => {
                tracing::warn!(why, "stopping without leaving");
                break;
            }
            other => other?,
        };
        let text = format!("this daemon {progress}");
        super::systemd::notify(&[NotifyState::Status(&text), NotifyState::ExtendTimeoutUsec(EXTEND_TIMEOUT_MICROS), NotifyState::Watchdog]);
        if reported.replace(progress) != Some(progress) {
            tracing::info!("{text}");
        }
        order = DepartureOrder::Look;
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
