//! The databases of simulated clusters, and a Redis connection without a socket. It sends inline commands and parses RESP2.

use std::fmt;
use std::sync::Arc;

use isochrone_listener::auth::Auth;
use isochrone_node::Node;
use isochrone_resp::{RedisOptions, RedisService, Session};

/// The write-back database. A crash may lose its acknowledged writes.
pub const CACHE: u32 = 0;
/// A durable eventual database.
pub const DATA: u32 = 1;
/// The strong database.
pub const STRONG: u32 = 2;
/// A durable eventual database with two replicas.
pub const PAIR: u32 = 3;
/// A durable eventual database that the workload flushes.
pub const FLUSHED: u32 = 4;

/// The cluster file that maps these databases.
pub const CLUSTER_FILE: &str = r#"
[[namespace]]
name = "pair"
mode = "eventual"
replicas = 2

[[namespace]]
name = "flushed"
mode = "eventual"

[[namespace]]
name = "bank"
mode = "strong"

[[redis_database]]
number = 0
namespace = "cache"

[[redis_database]]
number = 1
namespace = "data"

[[redis_database]]
number = 2
namespace = "strong"

[[redis_database]]
number = 3
namespace = "pair"

[[redis_database]]
number = 4
namespace = "flushed"
"#;

/// A reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// A null string or a null array.
    Nil,
    /// A status, an integer or a string.
    Text(String),
    /// An error, including its prefix.
    Error(String),
    /// An array.
    Array(Vec<Reply>),
}

impl Reply {
    /// Parses the reply at the front of `input`, and advances past it.
    pub fn parse(input: &mut &str) -> Option<Self> {
        let (line, rest) = input.split_once("\r\n")?;
        let (marker, text) = line.split_at_checked(1)?;
        *input = rest;
        Some(match (marker, text) {
            ("$" | "*", "-1") => Self::Nil,
            ("+" | ":", _) => Self::Text(text.to_owned()),
            ("-", _) => Self::Error(text.to_owned()),
            ("$", _) => {
                let (text, rest) = input.split_at_checked(text.parse().ok()?)?;
                *input = rest.strip_prefix("\r\n")?;
                Self::Text(text.to_owned())
            }
            ("*", _) => Self::Array((0..text.parse::<usize>().ok()?).map(|_| Self::parse(input)).collect::<Option<_>>()?),
            _ => return None,
        })
    }

    /// The text of a status, an integer or a string.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    /// The text as a number.
    #[must_use]
    pub fn number(&self) -> Option<u64> {
        self.text()?.parse().ok()
    }

    /// The replies of the `count` commands in a transaction or script. If it failed as a whole, each gets this reply.
    #[must_use]
    pub fn into_parts(self, count: usize) -> Vec<Self> {
        if let Self::Array(parts) = self { parts } else { vec![self; count] }
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nil => f.write_str("nil"),
            Self::Text(text) | Self::Error(text) => f.write_str(text),
            Self::Array(parts) => write!(f, "[{}]", parts.iter().map(Self::to_string).collect::<Vec<_>>().join(" ")),
        }
    }
}

/// A connection to a daemon. Use it on that daemon's host.
pub struct Connection(Session);

impl Connection {
    /// Connects. Each connection has its own service, which is correct as long as none subscribes to a channel.
    #[must_use]
    pub fn open(node: &Node) -> Self {
        Self(Session::new(RedisService::new(Arc::new(node.clone()), Arc::new(Auth::none()), RedisOptions::default())))
    }

    /// Sends commands to a database as one pipeline, and returns their replies.
    ///
    /// # Panics
    /// If the daemon closes the connection, or its replies are malformed.
    pub async fn pipeline(&mut self, database: u32, commands: &[String]) -> Vec<Reply> {
        // A daemon that has not joined yet knows only database 0, where the commands must not run instead.
        let selected = self.exchange(&[format!("SELECT {database}")]).await.remove(0);
        if selected.text().is_none() {
            return vec![Reply::Error(format!("LOADING {selected}")); commands.len()];
        }
        self.exchange(commands).await
    }

    /// Sends one command to a database.
    pub async fn send(&mut self, database: u32, command: &str) -> Reply {
        self.pipeline(database, &[command.to_owned()]).await.remove(0)
    }

    /// Sends commands between `MULTI` and `EXEC`, and returns the reply of `EXEC`.
    pub async fn transaction(&mut self, database: u32, commands: &[String]) -> Reply {
        let commands = [&["MULTI".to_owned()], commands, &["EXEC".to_owned()]].concat();
        self.pipeline(database, &commands).await.remove(commands.len() - 1)
    }

    async fn exchange(&mut self, commands: &[String]) -> Vec<Reply> {
        let input: String = commands.iter().flat_map(|command| [command, "\r\n"]).collect();
        let (mut input, mut output) = (input.as_bytes(), Vec::new());
        while !input.is_empty() {
            let progress = Box::pin(self.0.process(input, &mut output)).await;
            assert!(!progress.must_close, "the daemon closed the connection after {commands:?}");
            input = &input[progress.consumed..];
        }
        let output = String::from_utf8_lossy(&output);
        let mut rest = &*output;
        let replies = commands.iter().map(|_| Reply::parse(&mut rest)).collect::<Option<Vec<_>>>();
        replies.filter(|_| rest.is_empty()).unwrap_or_else(|| panic!("invalid replies to {commands:?}: {output:?}"))
    }
}
