//! The commands that concern the connection or the server.

use std::time::Duration;

use futures_util::future::join_all;
use isochrone_command::SubscriptionKind::{Channel, Pattern};
use isochrone_command::internal::RefusedCommands;
use isochrone_ident::lock;
use isochrone_listener::auth::{Right, TokenRejection};
use isochrone_redis::{Protocol, Reply, parse_integer};

use crate::catalog::{ServerVerb, wrong_arity};
use crate::clients::checked_name;
use crate::introspection::{self, REDIS_VERSION};
use crate::session::Client;
use crate::transaction::Transaction;

pub(crate) fn text(text: impl Into<String>) -> Reply {
    Reply::Bulk(text.into().into())
}

/// The start of an argument, in lower case.
pub(crate) fn keyword(argument: &[u8]) -> String {
    String::from_utf8_lossy(&argument[..argument.len().min(128)]).to_lowercase()
}

pub(crate) fn syntax_error() -> Reply {
    Reply::error("ERR syntax error")
}

pub(crate) fn integer(argument: &[u8]) -> Result<i64, Reply> {
    parse_integer(argument).ok_or_else(|| Reply::error("ERR value is not an integer or out of range"))
}

impl Client {
    /// The error for a subcommand that is not one of `known`, or has the wrong number of arguments.
    pub(crate) fn bad_subcommand(&self, command: &'static str, subcommand: &[u8], known: &[&str]) -> Reply {
        let name = keyword(subcommand);
        if known.contains(&name.as_str()) {
            return wrong_arity(&format!("{command}|{name}"));
        }
        let error =
            format!("ERR unknown subcommand '{name}'. Isochrone supports {} {}.", command.to_uppercase(), known.join(", ").to_uppercase());
        // Libraries probe for this on every connection, and Redis 7.0 lacks it too.
        if name != "maint_notifications" {
            self.service.refused.unsupported_subcommand(command, subcommand, &error);
        }
        Reply::error(&error)
    }

    pub(crate) async fn run_server_command(&mut self, verb: ServerVerb, arguments: &[&[u8]], output: &mut Vec<u8>) {
        let rest = &arguments[1..];
        let result = match verb {
            ServerVerb::Auth => self.auth(rest).await,
            ServerVerb::Client => self.client(rest).await,
            ServerVerb::Command => introspection::command(self, rest),
            ServerVerb::Config => introspection::config(self, rest),
            ServerVerb::Discard if self.transaction.is_none() => Err(Reply::error("ERR DISCARD without MULTI")),
            ServerVerb::Discard | ServerVerb::Unwatch => {
                self.discard();
                Ok(Reply::OK)
            }
            ServerVerb::Exec => self.exec().await,
            ServerVerb::FlushAll | ServerVerb::FlushDb => self.flush(verb == ServerVerb::FlushAll, rest).await,
            ServerVerb::Hello => self.hello(rest).await,
            ServerVerb::Info => Ok(self.info(rest).await),
            ServerVerb::Latency => self.latency(rest),
            ServerVerb::SlowLog => self.slowlog(rest),
            ServerVerb::Multi if self.transaction.is_some() => Err(Reply::error("ERR MULTI calls can not be nested")),
            ServerVerb::Multi => {
                self.transaction = Some(Transaction::new(&self.service));
                Ok(Reply::OK)
            }
            ServerVerb::Subscribe => return self.subscribe(Channel, rest, output).await,
            ServerVerb::PatternSubscribe => return self.subscribe(Pattern, rest, output).await,
            ServerVerb::Unsubscribe => return self.unsubscribe(Channel, rest, output).await,
            ServerVerb::PatternUnsubscribe => return self.unsubscribe(Pattern, rest, output).await,
            ServerVerb::PubSub => self.pubsub(rest),
            ServerVerb::Quit => {
                self.must_close = true;
                Ok(Reply::OK)
            }
            ServerVerb::Reset => Ok(self.reset()),
            ServerVerb::Select => self.select(rest[0]),
            ServerVerb::Wait => self.wait(rest).await,
            ServerVerb::Watch => self.watch(rest).await,
        };
        let (Ok(reply) | Err(reply)) = result;
        self.reply(&reply, output);
    }

    /// The user name is ignored, because a token identifies its owner.
    async fn auth(&mut self, arguments: &[&[u8]]) -> Result<Reply, Reply> {
        let ([token] | [_, token]) = arguments else { return Err(syntax_error()) };
        if self.service.auth.is_none() && arguments.len() == 1 {
            return Err(Reply::error(
                "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?",
            ));
        }
        let credential = self.service.auth.authenticate(token).await.map_err(|rejection| match rejection {
            TokenRejection::Unknown => RefusedCommands::count("WRONGPASS invalid username-password pair or user is disabled."),
            TokenRejection::Invalid(reason) => RefusedCommands::count(&format!("WRONGPASS invalid token: {reason}")),
            TokenRejection::Unavailable => self.refuse_with("TRYAGAIN the token cannot be verified at the moment"),
        })?;
        self.credential = Some(credential);
        Ok(Reply::OK)
    }

    async fn hello(&mut self, arguments: &[&[u8]]) -> Result<Reply, Reply> {
        let protocol = match arguments.first().map(|version| parse_integer(version)) {
            None => self.protocol,
            Some(Some(2)) => Protocol::Resp2,
            Some(Some(3)) => Protocol::Resp3,
            Some(Some(_)) => return Err(Reply::error("NOPROTO unsupported protocol version")),
            Some(None) => return Err(Reply::error("ERR Protocol version is not an integer or out of range")),
        };
        let mut options = arguments.get(1..).unwrap_or_default();
        let mut name = None;
        while let [option, rest @ ..] = options {
            options = match (keyword(option).as_str(), rest) {
                ("auth", [_, _, after @ ..]) => self.auth(&rest[..2]).await.map(|_| after)?,
                ("setname", [new, after @ ..]) => {
                    name = Some(checked_name(new)?);
                    after
                }
                (other, _) => return Err(Reply::error(&format!("ERR Syntax error in HELLO option '{other}'"))),
            };
        }
        if self.credential.is_none() {
            return Err(RefusedCommands::count(
                "NOAUTH HELLO must be called with the client already authenticated, or with the AUTH option",
            ));
        }
        self.protocol = protocol;
        if let Some(name) = name {
            lock(&self.record.names).name = name;
        }
        // Some clients refuse a server with another name.
        let fields = [
            ("server", text("redis")),
            ("version", text(REDIS_VERSION)),
            ("proto", Reply::Integer(self.protocol_number())),
            ("id", Reply::Integer(self.record.id.cast_signed())),
            ("mode", text("standalone")),
            ("role", text("master")),
            ("modules", Reply::Array(Vec::new())),
        ];
        Ok(Reply::Map(fields.into_iter().map(|(name, value)| (text(name), value)).collect()))
    }

    pub(crate) fn protocol_number(&self) -> i64 {
        if self.protocol == Protocol::Resp3 { 3 } else { 2 }
    }

    fn reset(&mut self) -> Reply {
        self.discard();
        self.subscriber.clear(self.service.backend.channels());
        self.tracking = None;
        self.selected = 0;
        self.has_failed_select = false;
        self.protocol = Protocol::Resp2;
        self.credential = self.service.auth.anonymous();
        lock(&self.record.names).name.clear();
        self.refresh();
        Reply::status("RESET")
    }

    async fn flush(&self, is_all: bool, options: &[&[u8]]) -> Result<Reply, Reply> {
        if options.len() > 1 || options.iter().any(|option| !matches!(keyword(option).as_str(), "sync" | "async")) {
            return Err(syntax_error());
        }
        if self.has_failed_select {
            self.selected_database()?;
        }
        let databases = if is_all { self.service.databases().to_vec() } else { vec![self.selected_database()?.clone()] };
        databases.iter().flat_map(|database| database.namespaces()).try_for_each(|ns| self.require(Right::Write, ns))?;
        for flushed in join_all(databases.iter().map(|database| self.service.backend.flush(database))).await {
            flushed.map_err(|refusal| self.refuse(&refusal))?;
        }
        Ok(Reply::OK)
    }

    async fn wait(&self, arguments: &[&[u8]]) -> Result<Reply, Reply> {
        let count = usize::try_from(integer(arguments[0])?).unwrap_or(0);
        let timeout = match parse_integer(arguments[1]).ok_or_else(|| Reply::error("ERR timeout is not an integer or out of range"))? {
            ..0 => return Err(Reply::error("ERR timeout is negative")),
            0 => Duration::MAX,
            ms => Duration::from_millis(ms.cast_unsigned()),
        };
        Ok(Reply::Integer(self.service.backend.wait_for_replicas(self.selected_database()?, count, timeout).await as i64))
    }
}
