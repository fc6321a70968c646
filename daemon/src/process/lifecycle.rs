//! What the process does for `[lifecycle]`: it leaves at SIGTERM where that is set, and says where renewed certificates lie.

use std::time::Duration;

use isochrone_config::NodeSettings;
use isochrone_edge::{DepartureOrder, DepartureProgress, LifecycleOperator, Operator, OperatorRefusal};
use isochrone_gossip::RenewalOptions;
use isochrone_node::Node;
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::sleep;

use super::DaemonEnd;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// What systemd is asked for at each look, in microseconds: the unit's `TimeoutStopSec`, so that draining has all of it afterwards.
const MORE_TIME_MICROS: u32 = 90_000_000;

/// The renewed certificate lies in the data directory, the only place that the daemon may write to.
pub(super) fn renewal_options(settings: &NodeSettings) -> RenewalOptions {
    let beside_key = || settings.peer.identity().map(|files| files.key.with_file_name("seal.key"));
    RenewalOptions {
        file: settings.node.data_dir.join("renewed.pem"),
        seal_key: settings.lifecycle.seal_key.clone().or_else(beside_key).unwrap_or_default(),
        check_every: settings.lifecycle.renew_check.duration(),
    }
}

/// Does what SIGTERM asks for before the listeners drain.
pub(super) async fn terminate(node: &Node, settings: &NodeSettings, mut ended: watch::Receiver<Option<DaemonEnd>>) -> DaemonEnd {
    let (true, Ok(mut interrupt)) = (settings.lifecycle.leave_on_stop, signal(SignalKind::interrupt())) else { return DaemonEnd::Asked };
    let unfinished =
        |why: &str| DaemonEnd::Fatal(format!("this daemon has not left its cluster ({why}): keep its disk, and start it again to go on"));
    tokio::select! {
        biased;
        left = leave(node) => left.map_or_else(|error| unfinished(&error.to_string()), |()| DaemonEnd::Asked),
        Ok(reason) = ended.wait_for(Option::is_some) => reason.clone().unwrap_or(DaemonEnd::Asked),
        _ = interrupt.recv() => unfinished("it was interrupted"),
        () = sleep(settings.lifecycle.leave_timeout.duration()) => unfinished("`lifecycle.leave_timeout` is over"),
    }
}

async fn leave(node: &Node) -> anyhow::Result<()> {
    let (me, mut order, mut told) = (node.status().node.parse()?, DepartureOrder::Begin, None);
    while !matches!(told, Some(DepartureProgress::Left | DepartureProgress::Staying)) {
        let progress = match node.departure(me, order).await {
            Err(OperatorRefusal::Conflict(why)) => {
                tracing::warn!(why, "stopping without leaving");
                break;
            }
            other => other?,
        };
        let text = format!("this daemon {progress}");
        let _ = sd_notify::notify(&[NotifyState::Status(&text), NotifyState::ExtendTimeoutUsec(MORE_TIME_MICROS), NotifyState::Watchdog]);
        if told.replace(progress) != Some(progress) {
            tracing::info!("{text}");
        }
        order = DepartureOrder::Look;
        sleep(LOOK_EVERY).await;
    }
    Ok(())
}
