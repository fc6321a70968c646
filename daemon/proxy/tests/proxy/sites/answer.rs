//! What a scripted origin sends: bytes, silences and an end, in that order.

use std::time::Duration;

use bytes::Bytes;

/// One step of an answer.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    /// Sends these bytes.
    Send(Bytes),
    /// Sends nothing for so long.
    Pause(Duration),
    /// Closes the connection.
    Close,
    /// Closes the connection unless another request comes so soon.
    CloseWhenIdle(Duration),
}

/// An answer, made of its head's lines and what follows them.
#[derive(Debug, Clone)]
pub(crate) struct Answer {
    head: String,
    before: Vec<Step>,
    body: Vec<Step>,
    end: Option<Step>,
}

impl Answer {
    /// An answer with that status line's end, such as `404 Not Found`.
    pub(crate) fn status(status: &str) -> Self {
        Self { head: format!("HTTP/1.1 {status}\r\n"), before: Vec::new(), body: Vec::new(), end: None }
    }

    /// 200 with that text.
    pub(crate) fn page(text: impl Into<Bytes>) -> Self {
        Self::status("200 OK").body(text)
    }

    /// 200 with that text, fresh for an hour.
    pub(crate) fn fresh(text: impl Into<Bytes>) -> Self {
        Self::page(text).field("Cache-Control", "max-age=3600")
    }

    /// Bytes that need not be HTTP.
    pub(crate) fn raw(bytes: impl Into<Bytes>) -> Self {
        Self { head: String::new(), before: Vec::new(), body: vec![Step::Send(bytes.into())], end: Some(Step::Close) }
    }

    /// Nothing at all: the connection ends.
    pub(crate) fn hang_up() -> Self {
        Self::raw(Bytes::new())
    }

    /// With one more field.
    pub(crate) fn field(mut self, name: &str, value: &str) -> Self {
        self.head.push_str(&format!("{name}: {value}\r\n"));
        self
    }

    /// With that body, and its length.
    pub(crate) fn body(self, bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        let length = bytes.len().to_string();
        let mut answer = self.field("Content-Length", &length);
        answer.body.push(Step::Send(bytes));
        answer
    }

    /// With a body in chunks, so much time after each, which then goes on in silence.
    pub(crate) fn open_chunks(self, chunks: &[&str], gap: Duration) -> Self {
        let mut answer = self.field("Transfer-Encoding", "chunked");
        for chunk in chunks {
            answer = answer.then(format!("{:x}\r\n{chunk}\r\n", chunk.len())).pause(gap);
        }
        answer.pause(Duration::from_secs(600))
    }

    /// Followed by these bytes, whatever the head says.
    pub(crate) fn then(mut self, bytes: impl Into<Bytes>) -> Self {
        self.body.push(Step::Send(bytes.into()));
        self
    }

    /// Followed by silence.
    pub(crate) fn pause(mut self, time: Duration) -> Self {
        self.body.push(Step::Pause(time));
        self
    }

    /// The head comes only after so long.
    pub(crate) fn after(mut self, time: Duration) -> Self {
        self.before.push(Step::Pause(time));
        self
    }

    /// The connection ends with it, and nothing says so before.
    pub(crate) fn close(mut self) -> Self {
        self.end = Some(Step::Close);
        self
    }

    /// The connection ends when it is idle for so long after it, and nothing says so before.
    pub(crate) fn close_when_idle(mut self, time: Duration) -> Self {
        self.end = Some(Step::CloseWhenIdle(time));
        self
    }

    /// What to do, in order; of an answer to HEAD, the body is left out.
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
