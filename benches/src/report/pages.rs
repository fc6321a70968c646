//! Renders samples into the manual. A generated block is the text between `<!-- report: NAME -->` and `<!-- /report -->`.

use std::path::Path;

use super::samples::Samples;
use super::sections::SECTIONS;
use super::spread::Spread;
use super::{plot, read};
use crate::Failure;
use crate::measurements::{Measurement, Measurements, Series, Unit};

const PERFORMANCE: &str = "docs/performance.md";
const README: &str = "README.md";
const START_MARKER: &str = "<!-- report: ";
const END_MARKER: &str = "<!-- /report -->";

/// The README's rows: a text, and the section, label and unit of its figure.
const HEADLINES: [(&str, &str, &str, Unit); 8] = [
    ("CPU per proxy hit of 1 KiB", "proxy", "1 KiB hit", Unit::CpuMicros),
    ("CPU per uncacheable response", "proxy", "uncacheable", Unit::CpuMicros),
    ("CPU per HTTP read with a token", "reads", "read, regions of 1", Unit::CpuMicros),
    ("CPU per `SET` of 1 KB, replicated to three regions", "redis", "SET", Unit::CpuMicros),
    ("CPU per `GET`", "redis", "GET", Unit::CpuMicros),
    ("CPU per `GET`, with two daemons in each region", "redis-neighbours", "GET", Unit::CpuMicros),
    ("durable `SET`s per second", "durable", "SET of random keys", Unit::PerSecond),
    ("strong writes of new keys per second", "strong-rates", "writes of new keys", Unit::PerSecond),
];

/// The sections that have a plot, with the unit of its figures and its title.
const PLOTS: [(&str, Unit, &str); 3] = [
    ("proxy", Unit::CpuMicros, "Microseconds of CPU per proxied request: less is better"),
    ("redis", Unit::CpuMicros, "Microseconds of CPU per Redis command in three regions: less is better"),
    ("strong-rates", Unit::PerSecond, "Strong operations per second: more is better"),
];

/// The path and new contents of each page and plot. The prose comes from the pages under `root`.
pub(super) fn render(root: &Path, samples: &Samples, is_short: bool) -> Result<Vec<(String, String)>, Failure> {
    let mut files = Vec::new();
    let mut blocks = vec![("conditions", conditions(samples))];
    let mut headlines = "| what | compared with | ratio: median (min to max) |\n|---|---|---|\n".to_owned();
    for section in &SECTIONS {
        let measurements = samples.complete(section, is_short)?;
        let mut block = table(measurements);
        if let Some((name, unit, title)) = PLOTS.iter().find(|(name, ..)| *name == section.name) {
            let path = format!("images/{name}-performance.svg");
            files.push((format!("docs/{path}"), plot::svg(title, measurements.0.iter().filter(|one| one.unit == *unit))));
            block = format!("![{title}]({path})\n\n{block}");
        }
        blocks.push((section.name, block));
        for (text, name, label, unit) in HEADLINES.into_iter().filter(|(_, name, ..)| *name == section.name) {
            let found = measurements.0.iter().find(|one| one.label == label && one.unit == unit && one.series.len() > 1);
            let measurement = found.ok_or_else(|| format!("the section {name} has no comparison {label:?} for the README"))?;
            let other = &measurement.series[1];
            headlines += &format!("| {text} | {} | {} |\n", other.server, ratio(measurement, other));
        }
    }
    for (path, blocks) in [(PERFORMANCE, blocks), (README, vec![("headlines", headlines)])] {
        let page = replace_blocks(read(&root.join(path))?, &blocks).map_err(|error| format!("{path}: {error}"))?;
        files.push((path.to_owned(), page));
    }
    Ok(files)
}

fn conditions(samples: &Samples) -> String {
    let Samples { build, date, machine, .. } = samples;
    let programs: Vec<_> = samples.programs.iter().map(|(name, version)| format!("{name} {version}")).collect();
    let mut text = format!("- Build: {build}\n- Date: {date}\n- Machine: {machine}\n- Other programs: {}\n", programs.join(", "));
    let resumed: Vec<_> = samples.sections.iter().filter(|(_, section)| section.is_resumed).map(|(name, _)| name.as_str()).collect();
    if !resumed.is_empty() {
        text += &format!("- Measured afterwards with the same binary, by `--resume`: {}\n", resumed.join(", "));
    }
    text
}

/// A Markdown table of measurements that have passed [`Measurements::check`].
pub(super) fn table(measurements: &Measurements) -> String {
    let mut others = Vec::new();
    let mut text = "| what | unit | Isochrone |".to_owned();
    for series in measurements.0.iter().flat_map(|one| &one.series[1..]) {
        if !others.contains(&&series.server) {
            others.push(&series.server);
            text += &format!(" {0} | ratio to {0} |", series.server);
        }
    }
    text += &format!("\n|{}\n", "---|".repeat(3 + 2 * others.len()));
    let mut rows: Vec<_> = measurements.0.iter().collect();
    rows.sort_by_key(|row| row.unit);
    for row in rows {
        text += &format!("| {} | {} | {} |", row.label, row.unit, Spread::of(&row.series[0].samples));
        for &server in &others {
            match row.series.iter().find(|series| series.server == *server) {
                Some(other) => text += &format!(" {} | {} |", Spread::of(&other.samples), ratio(row, other)),
                None => text += " n/a | n/a |",
            }
        }
        text.push('\n');
    }
    text
}

/// Isochrone's samples divided by the other server's of the same rounds. It is bold if the median is a loss.
fn ratio(measurement: &Measurement, other: &Series) -> String {
    let ratios: Vec<_> = measurement.series[0].samples.iter().zip(&other.samples).map(|(ours, theirs)| ours / theirs).collect();
    let spread = Spread::of(&ratios);
    let is_loss = if measurement.unit.is_more_better() { spread.median < 1.0 } else { spread.median > 1.0 };
    if is_loss { format!("**{spread}**") } else { spread.to_string() }
}

/// The page must have exactly these blocks, so that none can keep the figures of an earlier run.
fn replace_blocks(mut page: String, blocks: &[(&str, String)]) -> Result<String, Failure> {
    for (name, text) in blocks {
        let marker = format!("{START_MARKER}{name} -->");
        let start = page.find(&marker).ok_or_else(|| format!("{marker} is missing"))? + marker.len();
        let until_next = page[start..].split(START_MARKER).next().unwrap_or_default();
        let length = until_next.find(END_MARKER).ok_or_else(|| format!("{END_MARKER} is missing after {marker}"))?;
        page.replace_range(start..start + length, &format!("\n\n{text}\n"));
    }
    if page.matches(START_MARKER).count() != blocks.len() {
        return Err("a generated block is repeated or has an unknown name; remove it".into());
    }
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_shows_what_the_samples_render() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let samples = Samples::load(&root.join(crate::report::SAMPLES)).expect("run `bench report`");
        for (path, text) in render(&root, &samples, false).expect("complete samples and markers") {
            assert!(read(&root.join(&path)).is_ok_and(|found| found == text), "{path} is outdated: run `bench report --render`");
        }
    }

    #[test]
    fn ratios_are_taken_within_rounds_and_only_losses_are_bold() {
        let row = |unit| {
            let mut measurements = Measurements::default();
            measurements.add_pair("GET", unit, "Redis", [vec![1.0, 4.0, 6.0], vec![2.0, 8.0, 3.0]]);
            table(&measurements)
        };
        assert!(row(Unit::PerSecond).ends_with("| 4.00 (1.00 to 6.00) | 3.00 (2.00 to 8.00) | **0.50 (0.50 to 2.00)** |\n"));
        assert!(row(Unit::CpuMicros).ends_with("| 0.50 (0.50 to 2.00) |\n"));
    }

    #[test]
    fn only_the_text_between_matching_markers_is_replaced() {
        let replace = |page: &str| replace_blocks(page.to_owned(), &[("a", "new\n".to_owned())]);
        let page = replace("x <!-- report: a -->old<!-- /report --> y").expect("replaced");
        assert_eq!(page, "x <!-- report: a -->\n\nnew\n\n<!-- /report --> y");
        for invalid in ["prose", "<!-- report: a --> prose <!-- report: b --><!-- /report -->", &page.repeat(2)] {
            assert!(replace(invalid).is_err(), "{invalid}");
        }
    }
}
