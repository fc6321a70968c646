//! `access.basic` (RFC 7617).

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use isochrone_ident::WallMicros;
use tokio::sync::Semaphore;

use super::{AuthDenial, Authenticator, Verdict, authorization, identity_of};
use crate::route::{AccessInput, AccessRule, BasicUsers};

/// The most requests that wait for a password check. Further ones get 503.
const WAITING_MAX: usize = 256;
const VERDICT_MILLIS: u64 = 3_600_000;

/// Limits password checks to one at a time, so that guessing passwords takes one core at most and does not slow other clients.
pub(super) struct PasswordChecks {
    waiting: Semaphore,
    running: Arc<Semaphore>,
}

impl Default for PasswordChecks {
    fn default() -> Self {
        Self { waiting: Semaphore::new(WAITING_MAX), running: Arc::new(Semaphore::new(1)) }
    }
}

impl Authenticator {
    pub(super) async fn verify_password(
        &self,
        rule: &AccessRule,
        users: &BasicUsers,
        input: &AccessInput<'_>,
        now: WallMicros,
    ) -> Result<Verdict, AuthDenial> {
        let wrong = || AuthDenial::invalid("the user name or the password is wrong", users.challenge.clone());
        let missing = || AuthDenial::missing("this URL needs a user name and a password", users.challenge.clone());
        let pair = STANDARD.decode(authorization(input.head, "basic").ok_or_else(missing)?).map_err(|_| wrong())?;
        let (user, password) = pair.split_at(pair.iter().position(|byte| *byte == b':').ok_or_else(wrong)?);
        let own = str::from_utf8(user).ok().and_then(|user| users.hashes.get(user));
        // An unknown user takes as long as a known one.
        let (hash, password) = (own.or_else(|| users.hashes.values().next()).ok_or_else(wrong)?.clone(), password[1..].to_vec());
        let _waiting =
            self.passwords.waiting.try_acquire().map_err(|_| AuthDenial::unavailable("too many passwords are waiting to be checked"))?;
        let running = Arc::clone(&self.passwords.running).acquire_owned().await.map_err(AuthDenial::unavailable)?;
        // A page's requests arrive together, and the first one has checked the password for all of them.
        let _running = match self.cached_verdict(rule, input, now) {
            Some(_) => running,
            None => {
                let checked = tokio::task::spawn_blocking(move || (hash.verify(&password), running)).await;
                let (is_right, running) = checked.map_err(AuthDenial::unavailable)?;
                (is_right && own.is_some()).then_some(running).ok_or_else(wrong)?
            }
        };
        Ok(Verdict { identity: identity_of(rule, [Some(user.to_vec())])?, expires: now.plus_millis(VERDICT_MILLIS), keys: None })
    }
}
