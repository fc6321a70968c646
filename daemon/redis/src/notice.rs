//! What a command causes besides its reply. Notices travel back with the reply, and the client's daemon acts on them in that order.

use bytes::Bytes;

use crate::commands::Command;
use crate::reply::Reply;

/// Which notices a batch records. Each level includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum NoticeLevel {
    /// [`Notice::Message`].
    #[default]
    Messages,
    /// [`Notice::Changed`] and [`Notice::Event`].
    Changes,
    /// [`Notice::Read`].
    Reads,
}

/// Something that a command has done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A message must be published.
    Message {
        /// Its channel.
        channel: Bytes,
        /// The message.
        payload: Bytes,
    },
    /// A key has changed.
    Changed(Bytes),
    /// A read-only command has used a key.
    Read {
        /// The key.
        key: Bytes,
        /// For how long it remains valid without a change.
        ttl_ms: Option<u64>,
    },
    /// A keyspace event must be published.
    Event {
        /// The key.
        key: Bytes,
        /// Such as `hset`. A write that Redis would not have made has none.
        name: Option<Bytes>,
        /// For a strong key, the last revision that the event stands for. The commit sets it.
        revision: Option<u64>,
    },
}

impl Notice {
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Message { channel, payload } => channel.len() + payload.len(),
                Self::Changed(key) | Self::Event { key, .. } | Self::Read { key, .. } => key.len(),
            }
    }
}

/// A command's reply and its notices.
#[derive(Clone, Debug)]
pub struct CommandResult {
    /// The reply.
    pub reply: Reply,
    /// In the order in which they happened.
    pub notices: Vec<Notice>,
}

impl From<Reply> for CommandResult {
    fn from(reply: Reply) -> Self {
        Self { reply, notices: Vec::new() }
    }
}

impl CommandResult {
    /// For a reply from an earlier release, which has no notices. Any named key may have changed, and none may be cached.
    pub fn assumed(reply: Reply, arguments: &[Bytes], level: NoticeLevel) -> Self {
        let mut notices = Vec::new();
        let arguments: Vec<&[u8]> = arguments.iter().map(AsRef::as_ref).collect();
        if level >= NoticeLevel::Changes
            && let Ok(command) = Command::resolve(&arguments)
        {
            for key in command.keys(&arguments).map(Bytes::copy_from_slice) {
                if level == NoticeLevel::Reads {
                    notices.push(Notice::Read { key: key.clone(), ttl_ms: Some(0) });
                }
                if command.may_write() {
                    notices.push(Notice::Changed(key));
                }
            }
        }
        Self { reply, notices }
    }

    /// An upper bound on its encoded size.
    pub fn bytes_max(&self) -> usize {
        self.reply.encoded_bytes_max() + self.notices.iter().map(Notice::bytes).sum::<usize>()
    }
}
