//! The list of commands that the listener runs itself.

#![allow(missing_docs, reason = "the items are named for their commands")]

use super::arguments::is;
use super::properties::Properties;
use super::properties::Property::{self, BeforeAuth, ControlsTransaction, ForSubscribers, NotInScripts, NotInTransactions};

/// A command that concerns the connection or the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerVerb {
    Auth,
    Client,
    Command,
    Config,
    Discard,
    Exec,
    FlushAll,
    FlushDb,
    Hello,
    Info,
    Latency,
    Multi,
    PatternSubscribe,
    PubSub,
    PatternUnsubscribe,
    Quit,
    Reset,
    Select,
    SlowLog,
    Subscribe,
    Unsubscribe,
    Unwatch,
    Wait,
    Watch,
}

#[derive(Debug)]
pub struct ServerCommand {
    pub name: &'static str,
    /// The number of arguments, including the name. Negative for a minimum.
    pub arity: i64,
    pub verb: ServerVerb,
    properties: Properties,
}

impl ServerCommand {
    /// The command with this name, in any case.
    pub fn named(name: &[u8]) -> Option<&'static Self> {
        SERVER_COMMANDS.iter().find(|command| is(name, command.name))
    }

    pub const fn has(&self, property: Property) -> bool {
        self.properties.has(property)
    }
}

const fn server(name: &'static str, arity: i64, verb: ServerVerb, properties: &[Property]) -> ServerCommand {
    ServerCommand { name, arity, verb, properties: Properties::NONE.with(properties) }
}

pub static SERVER_COMMANDS: &[ServerCommand] = &[
    server("auth", -2, ServerVerb::Auth, &[BeforeAuth, NotInTransactions, NotInScripts]),
    server("client", -2, ServerVerb::Client, &[NotInScripts]),
    server("command", -1, ServerVerb::Command, &[]),
    server("config", -2, ServerVerb::Config, &[NotInScripts]),
    server("discard", 1, ServerVerb::Discard, &[ControlsTransaction, NotInScripts]),
    server("exec", 1, ServerVerb::Exec, &[ControlsTransaction, NotInScripts]),
    server("flushall", -1, ServerVerb::FlushAll, &[]),
    server("flushdb", -1, ServerVerb::FlushDb, &[]),
    server("hello", -1, ServerVerb::Hello, &[BeforeAuth, NotInTransactions, NotInScripts]),
    server("info", -1, ServerVerb::Info, &[]),
    server("latency", -2, ServerVerb::Latency, &[NotInScripts]),
    server("multi", 1, ServerVerb::Multi, &[ControlsTransaction, NotInScripts]),
    server("psubscribe", -2, ServerVerb::PatternSubscribe, &[ForSubscribers, NotInTransactions, NotInScripts]),
    server("pubsub", -2, ServerVerb::PubSub, &[]),
    server("punsubscribe", -1, ServerVerb::PatternUnsubscribe, &[ForSubscribers, NotInTransactions, NotInScripts]),
    server("quit", -1, ServerVerb::Quit, &[BeforeAuth, ForSubscribers, ControlsTransaction, NotInScripts]),
    server("reset", 1, ServerVerb::Reset, &[BeforeAuth, ForSubscribers, ControlsTransaction, NotInScripts]),
    server("select", 2, ServerVerb::Select, &[]),
    server("slowlog", -2, ServerVerb::SlowLog, &[]),
    server("subscribe", -2, ServerVerb::Subscribe, &[ForSubscribers, NotInTransactions, NotInScripts]),
    server("unsubscribe", -1, ServerVerb::Unsubscribe, &[ForSubscribers, NotInTransactions, NotInScripts]),
    server("unwatch", 1, ServerVerb::Unwatch, &[NotInScripts]),
    server("wait", 3, ServerVerb::Wait, &[NotInScripts]),
    server("watch", -2, ServerVerb::Watch, &[ControlsTransaction, NotInScripts]),
];
