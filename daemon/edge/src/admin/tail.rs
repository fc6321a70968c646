//! The route of `isochrone tail`. It needs the `admin` right, because it shows clients' addresses and URLs.

use http::{Response, request};
use isochrone_listener::auth::ClientIdentity;

use super::Admin;
use crate::body::ResponseBody;
use crate::problem::ApiProblem;
use crate::upload::RequestBody;

impl Admin {
    /// Streams JSON lines for as long as the client is connected and its token is valid.
    pub(super) async fn tail<B: RequestBody>(
        &self,
        parts: &request::Parts,
        body: B,
        identity: &ClientIdentity,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let lines = self.sites()?.tail(&self.document(parts, body).await?.bytes)?;
        Ok(self.json_lines(lines, identity))
    }
}
