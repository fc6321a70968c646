//! The one WebDAV response that sccache needs before it writes: that a key's folder exists. Keys are flat, so every folder does.

use http::{Response, StatusCode, request};
use isochrone_listener::auth::{ClientIdentity, Right};

use super::{Api, whole};
use crate::body::ResponseBody;
use crate::problem::ApiProblem;
use crate::route::{RouteId, namespace};

/// Whether a request is a `PROPFIND` for a folder itself, not for its contents (RFC 4918 section 9.1).
pub(super) fn is_folder_request(route: RouteId, parts: &request::Parts) -> bool {
    route == RouteId::Kv
        && parts.method == "PROPFIND"
        && parts.uri.path().ends_with('/')
        && parts.headers.get("depth").is_some_and(|depth| depth == "0")
}

impl Api {
    pub(super) fn folder(&self, identity: &ClientIdentity, path: &str, tail: &str) -> Result<Response<ResponseBody>, ApiProblem> {
        self.authorize(identity, Right::Read, &namespace(tail.split('/').next().unwrap_or_default())?)?;
        let path = path.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        let text = format!(
            "<D:multistatus xmlns:D=\"DAV:\"><D:response><D:href>{path}</D:href><D:propstat><D:prop>\
             <D:resourcetype><D:collection/></D:resourcetype><D:getlastmodified>Thu, 01 Jan 1970 00:00:00 GMT</D:getlastmodified>\
             </D:prop><D:status>HTTP/1.1 200 OK</D:status></D:propstat></D:response></D:multistatus>\n"
        );
        let mut response = whole("application/xml; charset=utf-8", text.into());
        *response.status_mut() = StatusCode::MULTI_STATUS;
        Ok(response)
    }
}
