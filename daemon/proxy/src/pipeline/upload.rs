//! A request body on its way upstream: its size limit, and the response if it fails. That is never the origin's failure (I5).

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::StatusCode;
use hyper::body::{Body, Frame, SizeHint};
use isochrone_config::ByteSize;

use super::phases::Served;
use super::respond::refusal;
use crate::body::{BodyError, RequestBody};
use crate::route::RoutedRequest;

/// Why the origin did not get a whole request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UploadFailure {
    TooLarge,
    TimedOut,
    Incomplete,
}

impl UploadFailure {
    pub(super) fn respond(self, request: &RoutedRequest) -> Served {
        match self {
            Self::TooLarge => {
                let limit = ByteSize::bytes(request.body_bytes_max().unwrap_or_default());
                refusal(request, StatusCode::PAYLOAD_TOO_LARGE, "body-too-large", &format!("The request's body is larger than {limit}."))
            }
            Self::TimedOut => refusal(request, StatusCode::REQUEST_TIMEOUT, "body-slow", "The request's body did not arrive in time."),
            Self::Incomplete => refusal(request, StatusCode::BAD_REQUEST, "body-broken", "The request's body is incomplete."),
        }
    }
}

/// A request body that fails before it passes on more than its limit.
pub(super) struct LimitedUpload {
    pub(super) body: RequestBody,
    pub(super) bytes_left: u64,
    /// Receives the first failure.
    pub(super) failure: Arc<OnceLock<UploadFailure>>,
}

impl Body for LimitedUpload {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let (failure, error) = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            None => return Poll::Ready(None),
            Some(Ok(frame)) => {
                if let Some(left) = self.bytes_left.checked_sub(frame.data_ref().map_or(0, Bytes::len) as u64) {
                    self.bytes_left = left;
                    return Poll::Ready(Some(Ok(frame)));
                }
                (UploadFailure::TooLarge, BodyError::Visitor("its body exceeds request.body_bytes".to_owned()))
            }
            Some(Err(BodyError::Silent)) => (UploadFailure::TimedOut, BodyError::Silent),
            Some(Err(error)) => (UploadFailure::Incomplete, error),
        };
        self.failure.get_or_init(|| failure);
        Poll::Ready(Some(Err(error)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
