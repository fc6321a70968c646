//! On a machine that `init` or `join` has set up, commands reach its daemon without flags.

use std::ffi::OsString;
use std::path::Path;

use clap::Command;

use super::setup::{CLIENT_ENV, CONFIG_DIR};

/// Makes the variables of `/etc/isochrone/client.env` the flags' defaults, unless the user has chosen a daemon.
pub(super) fn apply(command: Command) -> Command {
    let has_variable = ["ISOCHRONE_URL", "ISOCHRONE_ADMIN_URL"].iter().any(|name| std::env::var_os(name).is_some());
    if has_variable || names_a_daemon(std::env::args_os()) {
        return command;
    }
    match std::fs::read_to_string(Path::new(CONFIG_DIR).join(CLIENT_ENV)) {
        Ok(text) => with_defaults(command, text.leak()),
        Err(_) => command,
    }
}

/// The admin token must not go to another daemon.
fn names_a_daemon(words: impl Iterator<Item = OsString>) -> bool {
    let mut flags = words.take_while(|word| word != "--");
    flags.any(|word| matches!(word.to_string_lossy().split('=').next(), Some("--url" | "--admin-url")))
}

fn with_defaults(command: Command, text: &'static str) -> Command {
    let value_of = |name: &str| text.lines().find_map(|line| line.strip_prefix("export ")?.strip_prefix(name)?.strip_prefix('='));
    let command = command.mut_args(|flag| match flag.get_env().and_then(|name| value_of(name.to_str()?)) {
        Some(value) => flag.default_value(value.trim().trim_matches(['\'', '"'])),
        None => flag,
    });
    command.mut_subcommands(|subcommand| with_defaults(subcommand, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_supplies_defaults_unless_a_daemon_is_named() {
        let text = "export ISOCHRONE_ADMIN_URL='https://[::1]:9090'\nexport ISOCHRONE_TOKEN_FILE=/etc/isochrone/admin-token\n";
        let matches = with_defaults(crate::help::command(), text).get_matches_from(["isochrone", "upgrade", "status"]);
        let status = matches.subcommand().and_then(|(_, upgrade)| upgrade.subcommand()).expect("a subcommand").1;
        assert_eq!(status.get_one::<String>("admin_url").map(String::as_str), Some("https://[::1]:9090"));
        assert!(status.contains_id("token_file"));
        for (line, expected) in [("get a/b --url=http://a", true), ("members --admin-url a", true), ("lock a -- curl --url a", false)] {
            assert_eq!(names_a_daemon(line.split(' ').map(OsString::from)), expected, "{line}");
        }
    }
}
