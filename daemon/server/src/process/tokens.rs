//! The tokens that a daemon accepts: those of the cluster file, and those of its node file unless an operator has revoked them.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use anyhow::Context;
use isochrone_config::{AuthMode, NodeSettings, Right, Token};
use isochrone_edge::Auth;
use isochrone_gossip::certs::write_secret;
use isochrone_ident::lock;
use serde::{Deserialize, Serialize};

use super::settings;

/// The hashes of revoked tokens, one on each line. The daemon cannot change its node file.
const REVOKED_FILE: &str = "revoked-tokens";

/// A token of a node file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MachineToken {
    name: String,
    is_admin: bool,
    is_revoked: bool,
}

#[derive(Default)]
struct TokenLists {
    of_machine: Vec<Token>,
    of_cluster: Vec<Token>,
    revoked: BTreeSet<String>,
}

pub(crate) struct DaemonTokens {
    pub(super) auth: Arc<Auth>,
    revoked_file: PathBuf,
    lists: Mutex<TokenLists>,
}

fn hash_text(token: &Token) -> String {
    token.sha256.as_bytes().iter().map(|byte| format!("{byte:02x}")).collect()
}

impl DaemonTokens {
    pub(super) fn load(settings: &NodeSettings) -> anyhow::Result<Arc<Self>> {
        let revoked_file = settings.node.data_dir.join(REVOKED_FILE);
        let revoked = match std::fs::read_to_string(&revoked_file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            read => read.with_context(|| format!("cannot read {}", revoked_file.display()))?,
        };
        let auth = if settings.auth.mode == Some(AuthMode::Tokens) { Auth::tokens(Vec::new()) } else { Auth::none() };
        let lists = TokenLists { revoked: revoked.split_whitespace().map(str::to_owned).collect(), ..TokenLists::default() };
        let tokens = Self { auth: Arc::new(auth), revoked_file, lists: Mutex::new(lists) };
        tokens.set_of_machine(&settings.auth.token);
        Ok(Arc::new(tokens))
    }

    pub(super) fn set_of_machine(&self, tokens: &[Token]) {
        self.change(|lists| lists.of_machine = tokens.to_vec());
    }

    pub(super) fn set_of_cluster(&self, tokens: &[Token]) {
        self.change(|lists| lists.of_cluster = tokens.to_vec());
    }

    fn change<T>(&self, change: impl FnOnce(&mut TokenLists) -> T) -> T {
        let mut lists = lock(&self.lists);
        let result = change(&mut lists);
        let valid = lists.of_machine.iter().filter(|token| !lists.revoked.contains(&hash_text(token)));
        self.auth.set(settings::tokens(&valid.chain(&lists.of_cluster).cloned().collect::<Vec<_>>()));
        result
    }

    pub(crate) fn of_machine(&self) -> Vec<MachineToken> {
        let lists = lock(&self.lists);
        let describe = |token: &Token| MachineToken {
            name: token.name.as_str().to_owned(),
            is_admin: token.allows_everywhere(Right::Admin),
            is_revoked: lists.revoked.contains(&hash_text(token)),
        };
        lists.of_machine.iter().map(describe).collect()
    }

    /// Returns `false` if the node file has no token of that name. After an error it is revoked only until the next start.
    pub(crate) fn revoke(&self, name: &str) -> io::Result<bool> {
        self.change(|lists| {
            let Some(token) = lists.of_machine.iter().find(|token| token.name.as_str() == name) else { return Ok(false) };
            lists.revoked.insert(hash_text(token));
            write_secret(&self.revoked_file, lists.revoked.iter().flat_map(|hash| [hash, "\n"]).collect::<String>().as_bytes())?;
            Ok(true)
        })
    }
}
