//! Why a command has no regular reply.

use std::borrow::Cow;

use crate::keyspace::NotLoaded;
use crate::value::ReadFailed;

pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// In every case, the command's writes are undone.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    /// An error reply, with its prefix. A script can catch it.
    Error(Cow<'static, str>),
    /// A limit that Redis does not have, without its prefix. A script can catch it.
    Limit(String),
    /// A refusal that a script cannot catch, such as for an exhausted budget, with its prefix.
    Fatal(String),
    NotLoaded,
}

impl From<ReadFailed> for Failure {
    fn from(ReadFailed(message): ReadFailed) -> Self {
        Self::Fatal(message)
    }
}

pub(crate) const SYNTAX: Failure = error("ERR syntax error");
pub(crate) const WRONG_TYPE: Failure = error("WRONGTYPE Operation against a key holding the wrong kind of value");
pub(crate) const NOT_INTEGER: Failure = error("ERR value is not an integer or out of range");
pub(crate) const NOT_FLOAT: Failure = error("ERR value is not a valid float");
pub(crate) const OVERFLOW: Failure = error("ERR increment or decrement would overflow");
pub(crate) const NOT_FINITE: Failure = error("ERR increment would produce NaN or Infinity");

pub(crate) const fn error(message: &'static str) -> Failure {
    Failure::Error(Cow::Borrowed(message))
}

pub(crate) fn wrong_arity(command: &str) -> String {
    format!("ERR wrong number of arguments for '{command}' command")
}

pub(crate) fn invalid_expiry(command: &str) -> Failure {
    format!("ERR invalid expire time in '{command}' command").into()
}

/// The start of a client's argument, for an error message.
pub(crate) fn excerpt(argument: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&argument[..argument.len().min(128)])
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self::Error(message.into())
    }
}

impl From<NotLoaded> for Failure {
    fn from(NotLoaded: NotLoaded) -> Self {
        Self::NotLoaded
    }
}
