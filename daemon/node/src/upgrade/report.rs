//! Builds the report of `isochrone upgrade status`.

use isochrone_command::admin::{MemberRelease, UpgradeReport, UpgradeState};
use isochrone_council::Member;

use super::PeerRelease;
use crate::cluster::format::{FORMAT_MAX, FORMAT_MIN};

pub(super) const UNSUPPORTED: &str = "runs a release before 0.5.0, which does not work beside this one: stop it now, and upgrade it";

/// Whether a member has responded, and cannot read the oldest format that this release writes.
pub(super) fn is_unsupported(member: &MemberRelease) -> bool {
    member.release.is_some() && member.format_max < Some(FORMAT_MIN)
}

pub(super) fn row(member: &Member, found: Option<PeerRelease>) -> MemberRelease {
    let (release, format, format_max) = match found {
        Some(PeerRelease::Reported(note)) => (Some(note.version), Some(note.stage.format), Some(note.format_max)),
        Some(PeerRelease::Older) => (Some("older".to_owned()), None, None),
        None => (None, None, None),
    };
    MemberRelease { node: member.node.to_string(), region: member.region.to_string(), release, format, format_max }
}

/// Builds the report as seen by a daemon that writes `format`.
pub(super) fn of(mut members: Vec<MemberRelease>, format: u32) -> UpgradeReport {
    members.sort_by(|a, b| (&a.region, &a.node).cmp(&(&b.region, &b.node)));
    let blockers: Vec<String> = members.iter().filter_map(blocking_reason).collect();
    let downgrade = if format < FORMAT_MAX { "daemons can still be downgraded" } else { "no daemon can be downgraded" };
    let (state, sentence) = if members.is_empty() {
        (UpgradeState::Waiting, "this daemon has not joined its cluster yet".to_owned())
    } else if !blockers.is_empty() {
        (UpgradeState::Waiting, format!("{}; {downgrade}", blockers.join("; ")))
    } else if members.iter().all(|member| member.format == Some(FORMAT_MAX)) {
        (UpgradeState::Finished, format!("finished: every member writes cluster format {FORMAT_MAX}"))
    } else {
        (UpgradeState::Ready, format!("every member runs this release, and {downgrade}; `isochrone upgrade finish` ends the upgrade"))
    };
    UpgradeReport { state, sentence, members }
}

/// Returns the reason if this member blocks finishing the upgrade.
fn blocking_reason(member: &MemberRelease) -> Option<String> {
    let why = match member.format_max {
        Some(FORMAT_MAX) => return None,
        Some(newer) if newer > FORMAT_MAX => "runs a newer release: run the command against that daemon",
        _ if is_unsupported(member) => UNSUPPORTED,
        _ if member.release.is_some() => "runs an older release: upgrade it",
        _ => "is unreachable: start it, or remove it",
    };
    Some(format!("node {} in {} {why}", member.node, member.region))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sentence_about(release: Option<&str>, format_max: Option<u32>) -> String {
        let release = release.map(str::to_owned);
        let member = MemberRelease { node: "7".to_owned(), region: "eu".to_owned(), release, format: format_max, format_max };
        of(vec![member], FORMAT_MIN).sentence
    }

    #[test]
    fn only_a_member_that_responds_with_a_format_before_0_5_0_must_be_stopped() {
        assert!(sentence_about(Some("0.4.0"), Some(3)).contains("before 0.5.0"));
        assert!(sentence_about(Some("older"), None).contains("before 0.5.0"));
        assert!(sentence_about(Some("0.5.0"), Some(FORMAT_MIN)).contains("runs an older release: upgrade it"));
        assert!(sentence_about(None, None).contains("is unreachable"));
    }
}
