//! Redis commands as pure functions, and the RESP wire format. Replies and error messages are those of Redis 7.0.
//!
//! ```text
//!   bytes ──> RequestParser ──> arguments ──> Command::resolve ──> Batch::run ──> Reply ──> Reply::encode
//!                                                                   │      │
//!                                 Keyspace: the caller's entries <──┘      └──> Batch::commit ──> effects to store and replicate
//! ```
//!
//! A [`Batch`] runs commands against a [`Keyspace`] and records what they did. A single command, the body of `MULTI` and a Lua script
//! are all batches. If a command needs a key that the caller has not loaded, the caller drops the batch, which undoes it, loads the
//! key and starts again. The node suspends the batch instead. Commands that concern the connection or the server, such as `HELLO` and `SELECT`, are the caller's job.

mod batch;
mod commands;
mod effect;
mod events;
mod failure;
mod glob;
mod keyspace;
mod limits;
mod notice;
mod number;
mod reply;
mod reply_decoder;
mod request;
mod script;
mod value;

pub use batch::{Batch, Outcome};
pub use commands::Command;
pub use effect::{Amount, Effect};
pub use glob::matches as glob_matches;
pub use keyspace::{Keyspace, NotLoaded, ScanPage};
pub use limits::Limits;
pub use number::parse_integer;
pub use reply::{Protocol, Reply};
pub use request::{ProtocolError, Request, RequestParser, peek_keys};
pub use script::{Interpreter, InterpreterError, ScriptCache};
pub use value::{Entry, Hash, List, Set, SortedSet, Value, ValueType};

/// Plumbing for the node and the listener. It is unsupported, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::batch::BatchProgress;
    pub use crate::commands::blocking_pop::BlockingPop;
    pub use crate::commands::properties::Property;
    pub use crate::commands::server_table::{SERVER_COMMANDS, ServerCommand, ServerVerb};
    pub use crate::commands::unsupported::{UNSUPPORTED_COMMANDS, unsupported_command};
    pub use crate::events::{event_class, is_removal_event};
    pub use crate::glob::literal_prefix;
    pub use crate::notice::{CommandResult, Notice, NoticeLevel};
    pub use crate::reply_decoder::decode_reply;
    pub use crate::value::{ReadFailed, StoredCollection, StoredItem, StoredItems, scan_cursor};
}
