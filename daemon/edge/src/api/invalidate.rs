//! `POST /v1/invalidate/{ns}`: invalidation by tag and by prefix (rule F5).

use std::time::Duration;

use bytes::Bytes;
use http::Response;
use isochrone_command::SessionToken;
use isochrone_command::internal::InvalidateCommand;
use isochrone_http::tag_headers::split_tags;
use isochrone_ident::{Key, Namespace};
use isochrone_listener::auth::Right;

use super::fill::duration_parameter;
use super::write::timed_out;
use super::{Api, RoutedRequest, json_line, within};
use crate::body::ResponseBody;
use crate::problem::{ApiProblem, Kind};
use crate::route::namespace;

/// What a client has named for invalidation.
pub(crate) struct InvalidationTargets<'a> {
    /// A list, as in the tag headers.
    pub(crate) tag: Option<&'a [u8]>,
    pub(crate) prefix: Option<&'a [u8]>,
    pub(crate) all: bool,
}

impl InvalidationTargets<'_> {
    /// An empty tag or prefix is refused, because it usually comes from an unset variable.
    pub(crate) fn into_command(
        self,
        ns: Namespace,
        wait: Duration,
        session: Option<SessionToken>,
    ) -> Result<InvalidateCommand, ApiProblem> {
        let tags = Vec::from_iter(split_tags(self.tag.unwrap_or_default()).map(Bytes::copy_from_slice));
        if usize::from(self.tag.is_some()) + usize::from(self.prefix.is_some()) + usize::from(self.all) != 1 {
            return Err(ApiProblem::malformed("an invalidation needs exactly one of `tag`, `prefix` and `all`"));
        } else if self.tag.is_some() && !(1..=InvalidateCommand::TAGS_MAX).contains(&tags.len()) {
            let max = InvalidateCommand::TAGS_MAX;
            return Err(ApiProblem::malformed(format!(
                "`tag` must have 1 to {max} tags, separated by commas or spaces, not {}",
                tags.len()
            )));
        } else if self.prefix.is_some_and(|prefix| !(1..=Key::BYTES_MAX).contains(&prefix.len())) {
            return Err(ApiProblem::malformed(format!(
                "`prefix` must have 1 to {} bytes; to invalidate every value, use `all`",
                Key::BYTES_MAX
            )));
        }
        let prefix = if self.all { Some(Bytes::new()) } else { self.prefix.map(Bytes::copy_from_slice) };
        Ok(InvalidateCommand { ns, tags, prefix, wait, session })
    }
}

impl Api {
    pub(super) async fn invalidate(&self, request: RoutedRequest) -> Result<Response<ResponseBody>, ApiProblem> {
        let ns = namespace(&request.tail)?;
        self.authorize(&request.identity, Right::Write, &ns)?;
        let query = &request.query;
        let wait = duration_parameter(query, "wait", InvalidateCommand::WAIT_MAX)?.unwrap_or_default();
        let targets = InvalidationTargets { tag: query.bytes("tag"), prefix: query.bytes("prefix"), all: query.boolean("all")? };
        let command = targets.into_command(ns, wait, request.session)?;
        let receipt = within(self.deadline() + wait, self.0.backend.invalidate(command), timed_out()).await?;
        Ok(json_line(serde_json::to_string(&receipt).map_err(|error| Kind::Internal.because(error.to_string()))?))
    }
}
