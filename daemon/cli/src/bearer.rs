//! The bearer token for requests, given directly or in a file. Flags take precedence over the environment.

use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use http::HeaderValue;

use super::failure::{CommandFailure, ExitReason};

/// The token flags and their environment variables.
#[derive(Args)]
#[group(skip)]
struct TokenFlags {
    /// Bearer token. Prefer --token-file or ISOCHRONE_TOKEN, because other users can see a command line.
    #[arg(long, env = "ISOCHRONE_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// File that contains the bearer token. Surrounding whitespace is ignored.
    #[arg(long, env = "ISOCHRONE_TOKEN_FILE")]
    token_file: Option<PathBuf>,
}

/// Where the token comes from.
#[derive(Clone, Default)]
pub(crate) enum BearerSource {
    /// No token is sent.
    #[default]
    Nobody,
    /// The token itself.
    Token(String),
    /// A file that contains the token.
    File(PathBuf),
}

impl std::fmt::Debug for BearerSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Nobody => f.write_str("Nobody"),
            Self::Token(_) => f.write_str("Token"),
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
        }
    }
}

impl Args for BearerSource {
    fn augment_args(command: Command) -> Command {
        TokenFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        TokenFlags::augment_args_for_update(command)
    }
}

impl FromArgMatches for BearerSource {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let TokenFlags { token, token_file } = TokenFlags::from_arg_matches(matches)?;
        let is_typed = |flag| matches.value_source(flag) == Some(ValueSource::CommandLine);
        Self::choose(token.map(|token| (token, is_typed("token"))), token_file.map(|path| (path, is_typed("token_file"))))
            .ok_or_else(|| clap::Error::raw(ErrorKind::ArgumentConflict, "--token and --token-file cannot be used together\n"))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl BearerSource {
    /// Chooses between a token and a file, each paired with whether it came from a flag. Returns `None` if both did.
    fn choose(token: Option<(String, bool)>, file: Option<(PathBuf, bool)>) -> Option<Self> {
        // An empty environment variable counts as unset.
        let token = token.filter(|(token, is_typed)| *is_typed || !token.trim().is_empty());
        let file = file.filter(|(path, is_typed)| *is_typed || !path.as_os_str().is_empty());
        match (token, file) {
            (Some((_, true)), Some((_, true))) => None,
            (Some((_, false)) | None, Some((path, true))) | (None, Some((path, false))) => Some(Self::File(path)),
            (Some((token, _)), _) => Some(Self::Token(token)),
            (None, None) => Some(Self::Nobody),
        }
    }

    /// The `Authorization` header, if there is a token.
    ///
    /// # Errors
    /// If the file cannot be read, or the token is not a valid header value.
    pub(crate) fn header(&self) -> Result<Option<HeaderValue>, CommandFailure> {
        let token = match self {
            Self::Nobody => return Ok(None),
            Self::Token(token) => token.clone(),
            Self::File(path) => super::text_file::read(path).map_err(|error| CommandFailure::file("read the token in", path, &error))?,
        };
        let token = isochrone_text::trim(&token);
        if token.is_empty() {
            return Ok(None);
        }
        let mut value = HeaderValue::from_bytes(format!("Bearer {token}").as_bytes())
            .map_err(|_| CommandFailure::new(ExitReason::Usage, "invalid token", "it has characters that are not allowed in a header"))?;
        value.set_sensitive(true);
        Ok(Some(value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_take_precedence_over_the_environment() {
        let chosen = |token: Option<(&str, bool)>, file: Option<(&str, bool)>| {
            let bearer =
                BearerSource::choose(token.map(|(t, typed)| (t.to_owned(), typed)), file.map(|(path, typed)| (path.into(), typed)))?;
            Some(match bearer {
                BearerSource::Nobody => "nobody".to_owned(),
                BearerSource::Token(token) => token,
                BearerSource::File(path) => path.display().to_string(),
            })
        };
        let (typed, set) = (true, false);
        for (token, file, meant) in [
            (Some(("t", set)), Some(("f", typed)), Some("f")),
            (Some(("t", typed)), Some(("f", set)), Some("t")),
            (Some(("t", set)), Some(("f", set)), Some("t")),
            (Some((" ", set)), Some(("f", set)), Some("f")),
            (Some(("", set)), Some(("", set)), Some("nobody")),
            (Some(("", typed)), None, Some("")),
            (Some(("t", typed)), Some(("f", typed)), None),
            (None, None, Some("nobody")),
        ] {
            assert_eq!(chosen(token, file).as_deref(), meant, "{token:?} {file:?}");
        }
    }

    #[test]
    fn a_token_is_trimmed_and_never_shown() {
        let bearer = BearerSource::Token(" secret\n".to_owned());
        let value = bearer.header().expect("a token").expect("given");
        assert_eq!(value.to_str().expect("text"), "Bearer secret");
        assert!(!format!("{value:?} {bearer:?}").contains("secret"));
        assert_eq!(BearerSource::Token(" ".to_owned()).header().expect("no token"), None);
    }
}
