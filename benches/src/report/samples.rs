//! The file with a run's samples and conditions.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::read;
use super::sections::Section;
use crate::Failure;
use crate::measurements::Measurements;
use crate::setup::Setup;

/// The indentation of a measurement in the file.
const MEASUREMENT_INDENT: usize = 8;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Samples {
    /// The output of `isochrone --version`, which includes the commit.
    pub(super) build: String,
    /// Distinguishes builds of one commit.
    pub(super) binary_xxh3: String,
    pub(super) date: String,
    pub(super) machine: String,
    /// The versions of the other servers and the load generators.
    pub(super) programs: BTreeMap<String, String>,
    pub(super) sections: BTreeMap<String, SectionSamples>,
}

/// The message of a failure is only printed, because it may contain local paths.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SectionSamples {
    pub(super) options: String,
    pub(super) took_seconds: u64,
    pub(super) has_failed: bool,
    /// Whether it was measured by `--resume`.
    pub(super) is_resumed: bool,
    pub(super) measurements: Measurements,
}

impl Samples {
    /// The conditions of a run that starts now.
    pub(super) fn new(setup: &Setup) -> Result<Self, Failure> {
        let scratch = setup.scratch()?;
        let log = scratch.path().join("log");
        let output = |command: &mut Command| crate::process::output(command, &log, crate::cluster::REQUEST_TIMEOUT);
        Ok(Self {
            build: output(Command::new(&setup.binary).arg("--version"))?.trim().to_owned(),
            binary_xxh3: format!("{:016x}", xxh3_64(&fs::read(&setup.binary)?)),
            date: output(Command::new("date").args(["-u", "+%F"]))?.trim().to_owned(),
            machine: setup.machine(),
            ..Self::default()
        })
    }

    pub(super) fn load(path: &Path) -> Result<Self, Failure> {
        serde_json::from_str(&read(path)?).map_err(|error| format!("{} is invalid: {error}", path.display()).into())
    }

    /// Writes JSON with one line for each measurement.
    pub(super) fn save(&self, path: &Path) -> Result<(), Failure> {
        let mut text = String::new();
        for line in serde_json::to_string_pretty(self)?.lines() {
            let content = line.trim_start();
            let indent = line.len() - content.len();
            if indent > MEASUREMENT_INDENT || (indent == MEASUREMENT_INDENT && content.starts_with('}')) {
                text.push(' ');
                text.push_str(content);
            } else {
                text.push('\n');
                text.push_str(line);
            }
        }
        super::write(path, &format!("{}\n", text.trim_start()))
    }

    /// A section's measurements, if it has succeeded with its current options and rounds.
    pub(super) fn complete(&self, section: &Section, is_short: bool) -> Result<&Measurements, Failure> {
        let name = section.name;
        let saved = self.sections.get(name).ok_or_else(|| format!("the section {name} has no samples"))?;
        if saved.has_failed {
            return Err(format!("the section {name} has failed").into());
        }
        if saved.options != section.options(is_short) {
            return Err(format!("the section {name} was measured with other options: {}", saved.options).into());
        }
        saved.measurements.check(section.rounds(is_short))?;
        Ok(&saved.measurements)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measurements::{ISOCHRONE, Unit};
    use crate::report::sections::SECTIONS;

    #[test]
    fn a_failed_section_or_a_smoke_test_is_saved_but_not_complete() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("samples.json");
        let section = &SECTIONS[0];
        let is_complete = |is_short, has_failed| {
            let mut saved = SectionSamples { options: section.options(is_short), has_failed, ..SectionSamples::default() };
            saved.measurements.add("hit", Unit::Micros, ISOCHRONE, (0..section.rounds(is_short)).map(f64::from));
            let samples = Samples { sections: [(section.name.to_owned(), saved)].into(), ..Samples::default() };
            samples.save(&path).expect("saved");
            Samples::load(&path).expect("loaded").complete(section, false).is_ok()
        };
        assert!(is_complete(false, false));
        assert!(!is_complete(false, true));
        assert!(!is_complete(true, false));
    }
}
