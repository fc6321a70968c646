//! What a visitor gets of an answer that is stored, or being stored: its head, and which bytes.

use http::header::{AGE, CONTENT_LENGTH, CONTENT_RANGE};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use isochrone_freshness::{Asked, Delivery, Stored, deliver, keep_for_not_modified};
use isochrone_ident::WallMicros;

use super::fill::ReadRange;
use crate::cache::Object;

/// An answer as it is stored, without its body.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GivenHead<'a> {
    /// Its status.
    pub(crate) status: StatusCode,
    /// Its fields.
    pub(crate) fields: &'a HeaderMap,
    /// Its freshness.
    pub(crate) stored: &'a Stored,
    /// The length of its body, where that is known.
    pub(crate) length: Option<u64>,
}

impl<'a> GivenHead<'a> {
    /// A stored answer.
    pub(crate) fn of(object: &'a Object) -> Self {
        Self { status: object.status, fields: &object.fields, stored: &object.stored, length: Some(object.body.length) }
    }

    /// The head of the answer, and the bytes that belong to it. `None`: only a part is stored, and not the one that is asked for.
    pub(crate) fn give(&self, asked: &Asked<'_>, now: WallMicros) -> Option<Response<Option<ReadRange>>> {
        let mut fields = self.fields.clone();
        fields.insert(AGE, HeaderValue::from(self.stored.age(now).as_secs()));
        let (status, bytes) = match deliver(asked, self.status, self.fields, self.length) {
            Delivery::Absent => return None,
            Delivery::Whole => {
                if let Some(length) = self.length.filter(|_| self.status != StatusCode::NO_CONTENT) {
                    fields.insert(CONTENT_LENGTH, HeaderValue::from(length));
                }
                (self.status, Some(ReadRange::Whole { length: self.length }))
            }
            Delivery::NotModified => {
                keep_for_not_modified(&mut fields);
                (StatusCode::NOT_MODIFIED, None)
            }
            Delivery::Part(part) => {
                fields.insert(CONTENT_RANGE, part.content_range());
                fields.insert(CONTENT_LENGTH, HeaderValue::from(part.bytes.end - part.bytes.start));
                (StatusCode::PARTIAL_CONTENT, Some(ReadRange::Part(part.stored)))
            }
            Delivery::Unsatisfiable(length) => {
                keep_for_not_modified(&mut fields);
                fields.insert(CONTENT_RANGE, HeaderValue::try_from(format!("bytes */{length}")).expect("digits and signs"));
                fields.insert(CONTENT_LENGTH, HeaderValue::from(0));
                (StatusCode::RANGE_NOT_SATISFIABLE, None)
            }
        };
        let mut response = Response::new(bytes.filter(|_| asked.method != Method::HEAD));
        *response.status_mut() = status;
        *response.headers_mut() = fields;
        Some(response)
    }
}
