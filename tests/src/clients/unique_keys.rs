//! A client that writes each key once. No later write or delete can hide the loss of one.

use std::sync::Arc;
use std::time::Duration;

use isochrone_edge::Api;
use isochrone_simulator::world::HostCommand;

use crate::clients::local::put_once;
use crate::cluster::PAIR;
use crate::shared::{Shared, Stage, lock};

/// The prefix of this client's keys. There are many, so the final check looks in the stores and does not read them through the API.
pub const PREFIX: &str = "once-";

/// Writes at one daemon for as long as it runs, and faster once it has been told to stop or leave.
pub async fn client(shared: Arc<Shared>, api: Api, node: usize) {
    for ns in ["data", PAIR].into_iter().cycle() {
        tokio::time::sleep(Duration::from_millis(if shared.order(node) == HostCommand::Serve { 400 } else { 50 })).await;
        if matches!(shared.stage(), Stage::Work) && shared.is_listening(node) {
            let key = format!("{PREFIX}{}", lock(&shared.history).written());
            put_once(&shared, &api, node, ns, key).await;
        }
    }
}
