//! Connections that outlast a daemon's restart, for the sake of their lasting channels (M17).
//!
//! When a process leaves the mesh for its successor, it keeps each bulk connection that has a channel of a
//! [lasting service](crate::Service::is_lasting), and notifies the peer. Both ends then stop using the connection for anything else, so it
//! does not compete with those of the successor. It closes with its last lasting channel.

use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::lock;
use tokio::time::{sleep, timeout};

use crate::ServiceId;
use crate::links::PeerLink;
use crate::shared::MeshCore;
use crate::wire::{CloseCode, OpeningFrame, frame_of};

/// A channel for this service is the notice. A daemon before 0.6.0 drops it, and closes the connection when the successor connects.
pub(crate) const NOTICE: ServiceId = ServiceId(u8::MAX);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Lets every connection with a lasting channel linger.
pub(crate) fn keep_lasting_links(core: &Arc<MeshCore>) {
    let links: Vec<_> = lock(&core.links).all().filter(|link| link.activity.has_lasting_channels()).cloned().collect();
    for link in links {
        tokio::spawn(timeout(core.options.bounds.idle_timeout, notify_peer(Arc::clone(&link))));
        begin(core, &link);
    }
}

async fn notify_peer(link: Arc<PeerLink>) -> Option<()> {
    let (mut send, _receive) = link.connection.open_bi().await.ok()?;
    send.write_all(&frame_of(&OpeningFrame::Channel { service: NOTICE })).await.ok()?;
    send.finish().ok()
}

/// Takes a connection out of use, and closes it once its lasting channels have ended.
pub(crate) fn begin(core: &Arc<MeshCore>, link: &Arc<PeerLink>) {
    if link.is_lingering.send_replace(true) {
        return;
    }
    lock(&core.links).set_aside(link);
    core.notify_link_change();
    let link = Arc::clone(link);
    tokio::spawn(async move {
        while link.is_open() && link.activity.has_lasting_channels() {
            sleep(POLL_INTERVAL).await;
        }
        link.close(CloseCode::Superseded, "its last channel has ended");
    });
}

/// Waits until no connection lingers.
pub(crate) async fn wait_until_closed(core: &MeshCore) {
    while lock(&core.links).lingering().any(|link| link.is_open()) {
        sleep(POLL_INTERVAL).await;
    }
}
