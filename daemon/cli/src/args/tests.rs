//! Tests of command-line parsing.

use clap::CommandFactory;

use super::*;

fn parse(line: &str) -> Result<CommandLine, clap::Error> {
    CommandLine::try_parse_from(line.split(' '))
}

#[test]
fn the_clap_definition_is_valid() {
    CommandLine::command().debug_assert();
}

#[test]
fn every_command_and_flag_has_help() {
    fn walk(command: &clap::Command) {
        assert!(command.get_about().is_some(), "{} has no help", command.get_name());
        for arg in command.get_arguments() {
            assert!(arg.get_help().is_some(), "{} {} has no help", command.get_name(), arg.get_id());
        }
        command.get_subcommands().filter(|c| c.get_name() != "help").for_each(walk);
    }
    walk(&CommandLine::command());
}

#[test]
fn output_is_accepted_before_and_after_the_command() {
    assert_eq!(parse("isochrone -o json status").expect("parses").output, OutputFormat::Json);
    assert_eq!(parse("isochrone status -o json").expect("parses").output, OutputFormat::Json);
}

#[test]
fn import_requires_exactly_one_source() {
    assert!(parse("isochrone import --namespace data").is_err());
    assert!(parse("isochrone import --namespace data --dir a --ndjson b").is_err());
    assert!(parse("isochrone import --namespace data --dir a").is_ok());
    assert!(parse("isochrone import --namespace Data --dir a").is_err());
}

#[test]
fn dev_accepts_only_three_or_five_regions() {
    assert!(parse("isochrone dev --regions 5").is_ok());
    assert!(parse("isochrone dev --regions 4").is_err());
    assert!(parse("isochrone dev --loss 101").is_err());
    assert!(parse("isochrone dev --delay-scale -1").is_err());
}

#[test]
fn serve_takes_several_seeds_and_settings() {
    let cli = parse("isochrone serve --config n.toml --join a:1,b:2 --set log.filter=debug").expect("parses");
    let CliCommand::Serve(serve) = cli.command else { panic!("serve") };
    assert_eq!(serve.join, ["a:1", "b:2"]);
    assert_eq!(serve.settings, [("log.filter".to_owned(), "debug".to_owned())]);
}

#[test]
fn a_value_may_look_like_a_flag() {
    assert!(parse("isochrone put data/k -5").is_ok());
    assert!(parse("isochrone put data/k -").is_ok());
    assert!(parse("isochrone put data/k").is_err());
}

#[test]
fn lock_takes_a_command_with_flags_of_its_own_and_several_daemons() {
    let cli = parse("isochrone lock deploy --url http://a:1,http://b:2 --url http://c:3 -- make -j 4 --url x").expect("parses");
    let CliCommand::Lock(lock) = cli.command else { panic!("lock") };
    assert_eq!((lock.name.as_str(), lock.urls.len(), lock.command.len()), ("deploy", 3, 5));
    assert!(parse("isochrone lock deploy --show").is_ok());
    for wrong in ["isochrone lock deploy", "isochrone lock deploy make", "isochrone lock deploy --show -- make", "isochrone lock -- make"] {
        assert!(parse(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn incr_adds_one_and_takes_negative_numbers() {
    let by = |line: &str| match parse(line).map(|cli| cli.command) {
        Ok(CliCommand::Incr(incr)) => Some(incr.by),
        _ => None,
    };
    assert_eq!(by("isochrone incr data/hits"), Some(1));
    assert_eq!(by("isochrone incr data/hits -5 --url http://h:1"), Some(-5));
    assert_eq!(by("isochrone incr data/hits --url http://h:1"), Some(1));
    for wrong in ["isochrone incr hits", "isochrone incr data/hits many", "isochrone incr data/hits 9223372036854775808"] {
        assert_eq!(by(wrong), None, "{wrong}");
    }
}

#[test]
fn a_watch_takes_several_daemons() {
    let cli = parse("isochrone watch data --prefix a/ --url http://a:1,http://b:2").expect("parses");
    let CliCommand::Watch(watch) = cli.command else { panic!("watch") };
    assert_eq!((watch.url.len(), watch.prefix.as_str(), watch.no_values), (2, "a/", false));
    assert!(parse("isochrone watch").is_err() && parse("isochrone watch Data").is_err());
}

#[test]
fn repair_takes_one_namespace_or_none() {
    assert!(parse("isochrone repair").is_ok() && parse("isochrone repair data").is_ok());
    assert!(parse("isochrone repair Data").is_err() && parse("isochrone repair data cache").is_err());
}
