//! Imports a counter, set, map or register by updating it until it matches its NDJSON line.

use std::collections::HashSet;
use std::sync::Mutex;

use bytes::Bytes;
use http::Method;
use isochrone_ident::{Key, Kind, lock};

use super::super::address::KeyAddress;
use super::super::client::{ApiRequest, DaemonClient, RequestPayload};
use super::super::failure::{CommandFailure, ExitReason};
use super::super::keys::path_of;
use super::header_text;
use super::typed::{query, update};

/// The number of updates that is enough to make a key match its line, unless another client changes it.
const UPDATES_MAX: u32 = 4;

/// The registers that this run has already written. A further line for one of them adds a sibling instead of replacing its values.
pub(super) type WrittenRegisters = Mutex<HashSet<Key>>;

/// A key and the state that its line describes.
pub(super) struct TargetState<'a> {
    pub(super) kind: Kind,
    pub(super) address: KeyAddress,
    pub(super) body: &'a Bytes,
    /// The query string of every update.
    pub(super) query: &'a str,
    /// The prefix of the updates' idempotency keys.
    pub(super) name: &'a str,
}

/// Reads and updates the key until it matches, and returns the last `ETag`. Reads and updates use the `quorum` level, because an update
/// that only another region has seen would otherwise be applied twice.
///
/// # Errors
/// Fails if a request fails, if the line's body is invalid for this kind of key, or if other clients keep changing the key.
pub(super) async fn restore(
    client: &DaemonClient,
    written_registers: &WrittenRegisters,
    wanted: &TargetState<'_>,
) -> Result<Option<String>, CommandFailure> {
    let path = path_of(wanted.kind, &wanted.address)?;
    let key = &wanted.address.key;
    let is_first = wanted.kind != Kind::Register || lock(written_registers).insert(key.clone());
    for turn in 0..UPDATES_MAX {
        let request = ApiRequest::new(Method::GET, format!("{path}{}", query(wanted.kind))).header("isochrone-consistency", "quorum")?;
        let response = match client.fetch_body(&request).await {
            Ok(response) => Some(response),
            Err(failure) if failure.kind() == Some("not-found") => None,
            Err(failure) => return Err(failure),
        };
        let update = update(wanted.kind, wanted.body, response.as_ref().map(|(_, body)| &body[..]), is_first);
        let update = update
            .map_err(|error| CommandFailure::failed(format!("the line's body is not valid for a {}", wanted.kind), error.to_string()))?;
        let Some(update) = update else { return Ok(response.and_then(|(headers, _)| header_text(&headers, "etag"))) };
        let method = if wanted.kind == Kind::Register { Method::PUT } else { Method::POST };
        let request = ApiRequest::new(method, format!("{path}{}", wanted.query))
            .header("content-type", "application/json")?
            .header("isochrone-consistency", "quorum")?
            .header("idempotency-key", &format!("{}-{turn}", wanted.name))?
            .payload(RequestPayload::Bytes(update.body.into()));
        let (headers, _) = client.fetch_body(&request).await?;
        if !update.is_partial {
            return Ok(header_text(&headers, "etag"));
        }
    }
    Err(CommandFailure::new(
        ExitReason::Failed,
        "other clients keep changing the key",
        format!("it still differs from its line after {UPDATES_MAX} updates"),
    ))
}
