//! What the proxy does while its daemon starts and stops (M13).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::request::Parts;
use http::{Response, header};
use isochrone_ident::WallMicros;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::Proxy;
use super::log::RequestLog;
use crate::body::ResponseBody;
use crate::client_info::ClientInfo;
use crate::route::{Headers, unavailable};

/// How long a request waits for the daemon to join its cluster.
const START_WAIT: Duration = Duration::from_secs(2);

/// Holds requests while the sites are not known.
#[derive(Default)]
pub(super) struct StartGate {
    is_closed: AtomicBool,
    opened: Notify,
}

impl StartGate {
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }
}

impl Proxy {
    /// Holds each request for up to two seconds and then responds with 503, until [`Proxy::release_requests`]. A daemon that has not joined
    /// its cluster does not know its sites, and load balancers would pass a 421 on to the client.
    pub fn hold_requests(&self) {
        self.0.start_gate.is_closed.store(true, Ordering::Release);
    }

    /// Ends [`Proxy::hold_requests`].
    pub fn release_requests(&self) {
        self.0.start_gate.is_closed.store(false, Ordering::Release);
        self.0.start_gate.opened.notify_waiters();
    }

    /// Waits for [`Proxy::release_requests`]. Returns the refusal if that does not come in time.
    pub(super) async fn wait_for_start(&self, head: &Parts, client_info: &ClientInfo) -> Option<Response<ResponseBody>> {
        let (gate, began) = (&self.0.start_gate, self.0.storage.now());
        let opened = gate.opened.notified();
        if !gate.is_closed() || timeout(START_WAIT, opened).await.is_ok() {
            return None;
        }
        Some(self.refuse_unavailable(head, client_info, began, "starting"))
    }

    /// The 503 of a process that is in this `state`.
    pub(super) fn refuse_unavailable(
        &self,
        head: &Parts,
        client_info: &ClientInfo,
        began: WallMicros,
        state: &'static str,
    ) -> Response<ResponseBody> {
        let mut log = RequestLog::begin(self.0.observer.clone(), began, head, client_info);
        log.set_host(head.headers.get(header::HOST));
        let headers = Headers::Map(&head.headers);
        let client = self.table().client_of(headers, client_info);
        log.finish_direct(unavailable(state, &format!("the proxy is {state}; please try again shortly"), client, headers))
    }

    pub(crate) fn is_replaced(&self) -> bool {
        self.0.restart.is_replaced()
    }

    /// Whether a purge would be stored and sent to the other caches. False while the daemon starts or stops, or is no member.
    #[must_use]
    pub fn accepts_purges(&self) -> bool {
        !self.0.start_gate.is_closed() && self.0.cluster.get().is_none_or(|cluster| cluster.accepts_purges())
    }

    /// Refuses purges from now on, and waits until the accepted ones are on disk and the other caches have had time to confirm them. Call it
    /// before the node stops.
    pub async fn close_purges(&self) {
        if let Some(cluster) = self.0.cluster.get() {
            cluster.close().await;
        }
    }
}
