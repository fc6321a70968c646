//! What operators are told of an upgrade.

use isochrone_council::Member;
use isochrone_edge::{MemberRelease, UpgradeReport, UpgradeState};

use super::SurveyedRelease;
use super::stage::FORMAT_MAX;

pub(super) fn row(member: &Member, found: Option<SurveyedRelease>) -> MemberRelease {
    let (release, format, format_max) = match found {
        Some(SurveyedRelease::Told(note)) => (Some(note.version), Some(note.stage.format), Some(note.format_max)),
        Some(SurveyedRelease::Older) => (Some("older".to_owned()), None, None),
        None => (None, None, None),
    };
    MemberRelease { node: member.node.to_string(), region: member.region.to_string(), release, format, format_max }
}

/// The report of a daemon that writes `format`.
pub(super) fn of(mut members: Vec<MemberRelease>, format: u32) -> UpgradeReport {
    members.sort_by(|a, b| (&a.region, &a.node).cmp(&(&b.region, &b.node)));
    let obstacles: Vec<String> = members.iter().filter_map(obstacle).collect();
    let way_back = if format < FORMAT_MAX { "daemons can still go back" } else { "no daemon can go back" };
    let (state, sentence) = if members.is_empty() {
        (UpgradeState::Waiting, "this daemon has not joined its cluster yet".to_owned())
    } else if !obstacles.is_empty() {
        (UpgradeState::Waiting, format!("{}; {way_back}", obstacles.join("; ")))
    } else if members.iter().all(|member| member.format == Some(FORMAT_MAX)) {
        (UpgradeState::Finished, format!("finished: every member writes cluster format {FORMAT_MAX}"))
    } else {
        (UpgradeState::Ready, format!("every member runs this release, and {way_back}; `isochrone upgrade finish` ends the upgrade"))
    };
    UpgradeReport { state, sentence, members }
}

/// Why a member keeps the upgrade from being finished.
fn obstacle(member: &MemberRelease) -> Option<String> {
    let why = match member.format_max {
        Some(FORMAT_MAX) => return None,
        Some(newer) if newer > FORMAT_MAX => "runs a newer release: ask that daemon",
        _ if member.release.is_some() => "runs an older release: upgrade it",
        _ => "does not answer: start it, or remove it",
    };
    Some(format!("node {} in {} {why}", member.node, member.region))
}
