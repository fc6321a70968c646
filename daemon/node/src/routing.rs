//! Decides whether a client's command runs at this daemon, or is relayed into the regions of a namespace that stays in them (P10).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_command::{
    ListCommand, ListPage, ReadCommand, Receipt, Refusal, Served, Source, TransactionCommand, TransactionDone, TypedRead, TypedServed,
    TypedWrite, TypedWritten, WatchCommand, Watching, WriteCommand, Written,
};
use isochrone_gossip::{Channel, ChannelSender, PeerBytes, ServiceId};
use isochrone_ident::Namespace;
use tokio::time::{Instant, timeout};

use crate::cluster::clock::millis;
use crate::cluster::pieces::{receive_pieces, send_pieces};
use crate::cluster::relay::{RelayedRequest, encode_response};
use crate::cluster::residency::Residency;
use crate::components::NodeComponents;
use crate::options::Mutation;
use crate::watch::relay::send_notifications;
use crate::wire;
use crate::wire::error::ExchangeError;
use crate::wire::mirror::{Mirrored, Wire, mirror};

/// How long a relayed request may take to arrive, as a multiple of the read deadline. It may have the largest value.
const UPLOAD_DEADLINES: u32 = 30;

/// A request of [`wire::RELAY`].
pub(crate) enum RelayedCommand {
    Read(ReadCommand),
    Write(WriteCommand),
    List(ListCommand),
    ReadTyped(TypedRead),
    WriteTyped(TypedWrite),
    Transact(TransactionCommand),
    /// The first response has a `Receipt`, and the others are notifications.
    Watch(WatchCommand),
}

mirror! { enum RelayedCommand as WireCommand {
    Read(command: ReadCommand),
    Write(command: WriteCommand),
    List(command: ListCommand),
    ReadTyped(command: TypedRead),
    WriteTyped(command: TypedWrite),
    Transact(command: TransactionCommand),
    Watch(command: WatchCommand),
} }

/// A command with one response.
pub(crate) trait RoutedCommand: Send + Sync + Sized + 'static {
    type Response: Mirrored + Send;

    fn namespaces(&self) -> impl Iterator<Item = &Namespace> + Send;
    fn execute(self, node: &NodeComponents) -> BoxFuture<'_, Result<Self::Response, Refusal>>;
    fn relayed(self) -> RelayedCommand;

    /// Corrects a response that took `trip_ms` to arrive from another daemon.
    fn adjust(_: &mut Self::Response, _trip_ms: u64) {}
}

/// Implements [`RoutedCommand`] for a command on one namespace.
macro_rules! routed {
    ($command:ty, $response:ty, $variant:ident, $execute:ident $(, |$adjusted:ident, $trip_ms:ident| $adjust:block)?) => {
        impl RoutedCommand for $command {
            type Response = $response;

            fn namespaces(&self) -> impl Iterator<Item = &Namespace> + Send {
                std::iter::once(&self.ns)
            }

            fn execute(self, node: &NodeComponents) -> BoxFuture<'_, Result<$response, Refusal>> {
                node.$execute(self)
            }

            fn relayed(self) -> RelayedCommand {
                RelayedCommand::$variant(self)
            }

            $(fn adjust($adjusted: &mut $response, $trip_ms: u64) $adjust)?
        }
    };
}

routed!(WriteCommand, Written, Write, write);
routed!(TypedWrite, TypedWritten, WriteTyped, write_typed);
routed!(ListCommand, ListPage, List, list, |page, trip_ms| { add_age(&mut page.receipt, trip_ms) });
routed!(ReadCommand, Served, Read, read, |served, trip_ms| {
    served.source = Source::ForwardedRequest;
    add_age(&mut served.receipt, trip_ms);
});
routed!(TypedRead, TypedServed, ReadTyped, read_typed, |served, trip_ms| {
    served.source = Source::ForwardedRequest;
    add_age(&mut served.receipt, trip_ms);
});

/// A linearizable read was current at some moment during the request, wherever it ran.
fn add_age(receipt: &mut Receipt, trip_ms: u64) {
    if receipt.consistency != isochrone_command::Level::Strong {
        receipt.age_ms = receipt.age_ms.map(|age_ms| age_ms.saturating_add(trip_ms));
    }
}

impl RoutedCommand for TransactionCommand {
    type Response = TransactionDone;

    fn namespaces(&self) -> impl Iterator<Item = &Namespace> + Send {
        let operations = self.then.iter().chain(&self.or_else).map(|operation| &operation.ns);
        BTreeSet::from_iter(self.conditions.iter().map(|condition| &condition.ns).chain(operations)).into_iter()
    }

    fn execute(self, node: &NodeComponents) -> BoxFuture<'_, Result<TransactionDone, Refusal>> {
        node.transact(self)
    }

    fn relayed(self) -> RelayedCommand {
        RelayedCommand::Transact(self)
    }
}

impl RelayedCommand {
    fn into_request(self, namespaces: Vec<Namespace>) -> RelayedRequest {
        let (may_write, deadline) = match &self {
            Self::Read(ReadCommand { deadline, .. })
            | Self::List(ListCommand { deadline, .. })
            | Self::ReadTyped(TypedRead { deadline, .. })
            | Self::Watch(WatchCommand { deadline, .. }) => (false, *deadline),
            Self::Write(WriteCommand { deadline, .. })
            | Self::WriteTyped(TypedWrite { deadline, .. })
            | Self::Transact(TransactionCommand { deadline, .. }) => (true, *deadline),
        };
        RelayedRequest { service: wire::RELAY, namespaces, daemon: None, body: wire::encode(&self.into_wire()), may_write, deadline }
    }
}

impl NodeComponents {
    pub(crate) fn route<C: RoutedCommand>(&self, command: C) -> BoxFuture<'_, Result<C::Response, Refusal>> {
        if self.local.view.load().may_keep(command.namespaces()) || self.local.options.has_planted_bug(Mutation::NoRelay) {
            return command.execute(self);
        }
        Box::pin(async move {
            let namespaces = Vec::from_iter(command.namespaces().cloned());
            if self.local.residency(&namespaces).await? == Residency::Inside {
                return command.execute(self).await;
            }
            let sent = Instant::now();
            let mut response = C::Response::from_wire(self.local.relay(command.relayed().into_request(namespaces)).await?);
            C::adjust(&mut response, millis(sent.elapsed()) + 1);
            Ok(response)
        })
    }

    pub(crate) async fn route_watch(&self, command: WatchCommand) -> Result<Watching, Refusal> {
        if self.local.residency([&command.ns]).await? == Residency::Inside {
            return self.watch(command).await;
        }
        let namespaces = vec![command.ns.clone()];
        self.watching.relay_watch(RelayedCommand::Watch(command).into_request(namespaces)).await
    }

    /// A transaction's record may have the values that it read, and is stored with only one of its namespaces.
    pub(crate) fn check_one_residency(&self, command: &TransactionCommand) -> Result<(), Refusal> {
        let view = self.local.view.load();
        let Some(second) = command.namespaces().filter(|ns| view.stays_in_regions(ns)).nth(1) else { return Ok(()) };
        let asked = "a transaction with another namespace that stays in its regions".into();
        Err(Refusal::WrongMode { ns: second.clone(), asked, allowed_by: "stay_in_regions = false".into() })
    }

    /// Serves [`wire::RELAY`], [`wire::RELAY_REDIS`] and [`wire::RELAY_FILL`].
    pub(crate) async fn serve_relayed(self: Arc<Self>, service: ServiceId, channel: Channel) -> Result<(), ExchangeError> {
        let (mut out, mut incoming) = channel.split();
        let receive = receive_pieces(&mut incoming, self.local.options.frame_bytes);
        let request =
            timeout(self.local.options.read_deadline * UPLOAD_DEADLINES, receive).await.map_err(|_| ExchangeError::Deadline)??;
        let respond = async {
            if service == wire::RELAY_REDIS {
                send_pieces(&mut out, &self.redis.serve_relayed(wire::read(&request)?).await).await?;
            } else if service == wire::RELAY_FILL {
                send_pieces(&mut out, &self.fills.serve_relayed(wire::read(&request)?).await).await?;
            } else {
                self.respond_to_relayed(&request, &mut out).await?;
            }
            // Closing the stream now could discard what the sender has not received yet.
            std::future::pending().await
        };
        tokio::select! {
            biased;
            // Like a client that disconnects, the sender has its response or has given up.
            _ = incoming.recv() => Ok(()),
            failed = Box::pin(respond) => failed,
        }
    }

    async fn respond_to_relayed(&self, request: &PeerBytes, out: &mut ChannelSender) -> Result<(), ExchangeError> {
        let response = match RelayedCommand::from_wire(wire::read(request)?) {
            RelayedCommand::Read(command) => self.execute_relayed(command).await,
            RelayedCommand::Write(command) => self.execute_relayed(command).await,
            RelayedCommand::List(command) => self.execute_relayed(command).await,
            RelayedCommand::ReadTyped(command) => self.execute_relayed(command).await,
            RelayedCommand::WriteTyped(command) => self.execute_relayed(command).await,
            RelayedCommand::Transact(command) => self.execute_relayed(command).await,
            RelayedCommand::Watch(command) => return self.watch_relayed(command, out).await,
        };
        send_pieces(out, &response).await
    }

    async fn execute_relayed<C: RoutedCommand>(&self, command: C) -> Bytes {
        match self.local.check_inside(command.namespaces()).await {
            Ok(()) => encode_response(command.execute(self).await.map(Mirrored::into_wire)),
            Err(refusal) => encode_response::<()>(Err(refusal)),
        }
    }

    async fn watch_relayed(&self, command: WatchCommand, out: &mut ChannelSender) -> Result<(), ExchangeError> {
        let watching = match self.local.check_inside([&command.ns]).await {
            Ok(()) => self.watch(command).await,
            Err(refusal) => Err(refusal),
        };
        let receipt = watching.as_ref().map(|watching| watching.receipt.clone().into_wire());
        send_pieces(out, &encode_response(receipt.map_err(Refusal::clone))).await?;
        match watching {
            Ok(watching) => send_notifications(watching.news, out).await,
            Err(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use isochrone_pins::MessagePins;

    use super::*;
    use crate::watch::relay::RelayedNotification;

    #[test]
    fn m3_messages_keep_their_bytes() {
        MessagePins::default()
            .message::<Wire<RelayedCommand>>("request", [])
            .message::<Result<Wire<Served>, Wire<Refusal>>>("read-response", [])
            .message::<Wire<Written>>("written", [])
            .message::<Wire<ListPage>>("list-page", [])
            .message::<Wire<TypedServed>>("typed-served", [])
            .message::<Wire<TypedWritten>>("typed-written", [])
            .message::<Wire<TransactionDone>>("transaction-done", [])
            .message::<RelayedNotification>("notification", [])
            .check("relay");
    }
}
