//! Brings a counter, a set, a map or a register to what its line says.

use std::collections::HashSet;
use std::sync::Mutex;

use bytes::Bytes;
use http::Method;
use isochrone_ident::{Key, Kind, lock};

use super::super::address::KeyAddress;
use super::super::client::{ApiRequest, DaemonClient, RequestPayload};
use super::super::failure::{CommandFailure, ExitReason};
use super::super::keys::path_of;
use super::text_of;
use super::typed::{query, update};

/// So many updates bring a key to its line where nobody else changes it.
const UPDATES_MAX: u32 = 4;

/// The registers that a run has written: their next line stands beside the values that are there.
pub(super) type BegunRegisters = Mutex<HashSet<Key>>;

/// One key and its line's body.
pub(super) struct WantedState<'a> {
    pub(super) kind: Kind,
    pub(super) address: KeyAddress,
    pub(super) body: &'a Bytes,
    /// Added to the path of every update.
    pub(super) query: &'a str,
    /// What the updates' names begin with.
    pub(super) name: &'a str,
}

/// Compares and updates until there is nothing to do, and gives the last `ETag`. Both at level quorum: an update that only another region knows of would count twice.
///
/// # Errors
/// What the daemon says; a line that is no state of such a key; others that change the key all the while.
pub(super) async fn restore(
    client: &DaemonClient,
    begun: &BegunRegisters,
    wanted: &WantedState<'_>,
) -> Result<Option<String>, CommandFailure> {
    let path = path_of(wanted.kind, &wanted.address)?;
    let key = &wanted.address.key;
    let is_first = wanted.kind != Kind::Register || lock(begun).insert(key.clone());
    for turn in 0..UPDATES_MAX {
        let ask = ApiRequest::new(Method::GET, format!("{path}{}", query(wanted.kind))).header("isochrone-consistency", "quorum")?;
        let answer = match client.document(&ask).await {
            Ok(answer) => Some(answer),
            Err(failure) if failure.kind() == Some("not-found") => None,
            Err(failure) => return Err(failure),
        };
        let update = update(wanted.kind, wanted.body, answer.as_ref().map(|(_, body)| &body[..]), is_first);
        let update =
            update.map_err(|error| CommandFailure::failed(format!("the line's body is none of a {}", wanted.kind), error.to_string()))?;
        let Some(update) = update else { return Ok(answer.and_then(|(headers, _)| text_of(&headers, "etag"))) };
        let method = if wanted.kind == Kind::Register { Method::PUT } else { Method::POST };
        let ask = ApiRequest::new(method, format!("{path}{}", wanted.query))
            .header("content-type", "application/json")?
            .header("isochrone-consistency", "quorum")?
            .header("idempotency-key", &format!("{}-{turn}", wanted.name))?
            .payload(RequestPayload::Bytes(update.body.into()));
        let (headers, _) = client.document(&ask).await?;
        if !update.is_partial {
            return Ok(text_of(&headers, "etag"));
        }
    }
    Err(CommandFailure::new(
        ExitReason::Failed,
        "the key is being changed by others",
        format!("{UPDATES_MAX} updates did not bring it to its line"),
    ))
}
