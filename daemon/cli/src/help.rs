//! The top-level `--help`, with the commands grouped by task.
//!
//! clap lists all subcommands under one heading, so the list is rendered here and placed in the help template.

use clap::{Command, CommandFactory};

use super::args::CommandLine;

/// Each heading with its commands. Every visible command must appear exactly once.
const GROUPS: &[(&str, &[&str])] = &[
    ("Run", &["dev", "proxy", "serve", "restart"]),
    ("Set up a cluster", &["init", "join", "join-token", "machine-token", "certs", "config", "apply"]),
    ("HTTP cache", &["why", "tail", "purge", "warm", "sign", "acme"]),
    ("Keys and locks", &["get", "put", "del", "incr", "watch", "lock"]),
    ("Back up and transfer data", &["backup", "restore", "import", "export", "sync"]),
    ("Inspect and test", &["status", "doctor", "audit", "placement", "bench", "verify"]),
    ("Maintain a cluster", &["members", "leave", "replace", "repair", "upgrade", "council"]),
    ("Shell integration", &["completions", "man"]),
];

/// The command-line parser, with the grouped help.
pub(super) fn command() -> Command {
    let command = CommandLine::command();
    let (heading, literal) = (*command.get_styles().get_header(), *command.get_styles().get_literal());
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (title, names) in GROUPS {
        template += &format!("{heading}{title}:{heading:#}\n");
        for name in *names {
            let about = command.find_subcommand(name).and_then(Command::get_about).map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{name:<width$}{literal:#}  {about}\n");
        }
        template.push('\n');
    }
    template += &format!("Run `isochrone help COMMAND` for details.\n\n{heading}Options:{heading:#}\n");
    command.help_template(template + "{options}{after-help}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let command = CommandLine::command();
        let mut visible: Vec<&str> = command.get_subcommands().filter(|sub| !sub.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn the_help_has_groups_options_and_exit_codes() {
        let help = command().render_help().to_string();
        for part in ["Usage: isochrone", "HTTP cache:\n  why            Explain", "--output", "Exit codes:"] {
            assert!(help.contains(part), "{part}: {help}");
        }
    }

    /// The template is not wrapped to the terminal's width.
    #[test]
    fn every_summary_fits_in_80_columns() {
        for sub in CommandLine::command().get_subcommands().filter(|sub| !sub.is_hide_set()) {
            let about = sub.get_about().expect("a summary").to_string();
            assert!("  machine-token  ".len() + about.len() <= 80, "{about}");
        }
    }
}
