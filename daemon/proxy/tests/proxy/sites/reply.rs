//! What a scripted origin sends: bytes, pauses and an optional close.

use std::time::Duration;

use bytes::Bytes;

/// One step of a response.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    /// Sends these bytes.
    Send(Bytes),
    /// Pauses for this long.
    Pause(Duration),
    /// Closes the connection.
    Close,
    /// Closes the connection unless another request arrives within this time.
    CloseWhenIdle(Duration),
}

/// A response: its header lines and what follows them.
#[derive(Debug, Clone)]
pub(crate) struct Reply {
    head: String,
    before: Vec<Step>,
    body: Vec<Step>,
    end: Option<Step>,
}

impl Reply {
    /// A response with this status code and reason, such as `404 Not Found`.
    pub(crate) fn status(status: &str) -> Self {
        Self { head: format!("HTTP/1.1 {status}\r\n"), before: Vec::new(), body: Vec::new(), end: None }
    }

    /// 200 with that text.
    pub(crate) fn page(text: impl Into<Bytes>) -> Self {
        Self::status("200 OK").body(text)
    }

    /// 200 with that text, fresh for an hour.
    pub(crate) fn fresh(text: impl Into<Bytes>) -> Self {
        Self::page(text).header("Cache-Control", "max-age=3600")
    }

    /// Bytes that need not be HTTP.
    pub(crate) fn raw(bytes: impl Into<Bytes>) -> Self {
        Self { head: String::new(), before: Vec::new(), body: vec![Step::Send(bytes.into())], end: Some(Step::Close) }
    }

    /// Closes the connection without a response.
    pub(crate) fn hang_up() -> Self {
        Self::raw(Bytes::new())
    }

    /// Adds a header.
    pub(crate) fn header(mut self, name: &str, value: &str) -> Self {
        self.head.push_str(&format!("{name}: {value}\r\n"));
        self
    }

    /// Sets the body and its `Content-Length`.
    pub(crate) fn body(self, bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        let length = bytes.len().to_string();
        let mut reply = self.header("Content-Length", &length);
        reply.body.push(Step::Send(bytes));
        reply
    }

    /// Sets a chunked body with `gap` after each chunk. The body never ends.
    pub(crate) fn open_chunks(self, chunks: &[&str], gap: Duration) -> Self {
        let mut reply = self.header("Transfer-Encoding", "chunked");
        for chunk in chunks {
            reply = reply.then(format!("{:x}\r\n{chunk}\r\n", chunk.len())).pause(gap);
        }
        reply.pause(Duration::from_secs(600))
    }

    /// Appends raw bytes, regardless of the headers.
    pub(crate) fn then(mut self, bytes: impl Into<Bytes>) -> Self {
        self.body.push(Step::Send(bytes.into()));
        self
    }

    /// Appends a pause.
    pub(crate) fn pause(mut self, time: Duration) -> Self {
        self.body.push(Step::Pause(time));
        self
    }

    /// Delays the headers.
    pub(crate) fn after(mut self, time: Duration) -> Self {
        self.before.push(Step::Pause(time));
        self
    }

    /// Closes the connection after the response, without announcing it.
    pub(crate) fn close(mut self) -> Self {
        self.end = Some(Step::Close);
        self
    }

    /// Closes the connection once it has been idle for `time`, without announcing it.
    pub(crate) fn close_when_idle(mut self, time: Duration) -> Self {
        self.end = Some(Step::CloseWhenIdle(time));
        self
    }

    /// The steps in order. The body is omitted for HEAD.
    pub(crate) fn steps(&self, is_head: bool) -> Vec<Step> {
        let mut steps = self.before.clone();
        if !self.head.is_empty() {
            steps.push(Step::Send(format!("{}\r\n", self.head).into()));
        }
        if !is_head {
            steps.extend(self.body.iter().cloned());
        }
        steps.extend(self.end.clone());
        steps
    }
}
