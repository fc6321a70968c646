//! `isochrone apply`: validates a cluster file, proposes it to the council, and waits until it is active.

use std::sync::Arc;
use std::time::Duration;

use isochrone_command::admin::{Applied, ApplyRequest, OperatorRefusal};
use isochrone_config::{Change, ClusterSpec, NamespaceSpec, REPLICAS_MAX, Scope};
use isochrone_council::{ClusterState, Command, Member, ProposeError, Refusal};
use isochrone_ident::{Namespace, SLOTS};
use isochrone_placement::{PolicyAssignments, SlotTable};
use serde_json::Value;

use super::AdminService;
use super::origins::check_origins_with;
use crate::cluster::format::LATENCY_TABLES;
use crate::cluster::local::{LocalNode, PreparedFile};
use crate::cluster::policies::{FilePlacement, policy_of};
use crate::membership::hooks::OriginHook;
use crate::membership::removal::operator_refusal;

/// The longest wait for all daemons to activate a file. With the council's default deadline it stays below the command's default timeout.
const ACTIVATION_WAIT: Duration = Duration::from_secs(15);
/// How often a file is validated if other files keep being applied in between.
const ATTEMPTS_MAX: usize = 8;

/// A valid cluster file, compared with the current one.
struct ValidatedFile {
    /// The text as the council stores it.
    text: Arc<str>,
    placement: FilePlacement,
    /// Whether it has policies, or the current file has.
    has_policies: bool,
    current_revision: u64,
    changes: Vec<Change>,
    /// Whether it differs at all. `changes` leaves out `[acme]`, `[audit]` and `[[jwt_token]]`.
    is_changed: bool,
    /// A line for each change, and then the notes.
    lines: Vec<String>,
    /// The file level that it needs, and what for.
    required_level: Option<(u32, String)>,
    /// The same level for the current file.
    current_level: u32,
    /// The names that leave `removed_namespaces`.
    released: Vec<Namespace>,
}

impl AdminService {
    pub(crate) async fn apply_file(&self, request: ApplyRequest) -> Result<Applied, OperatorRefusal> {
        let (text, mut attempts) = (Arc::<str>::from(request.text), 1);
        loop {
            let mut file = self.validate_file(Arc::clone(&text), request.expected_revision).await?;
            let plan = self.plan_of_file(&file.changes)?;
            self.check_members(&file).await?;
            let moves = self.describe_moves(&file.placement).await;
            file.lines.extend(moves);
            if !file.is_changed || request.dry_run {
                return Ok(self.confirm_file(file, request.dry_run, plan).await);
            }
            // The checks above are valid only for the revision that they ran against.
            match self.propose_file(&file).await {
                Ok(_) => return Ok(self.confirm_file(file, false, plan).await),
                Err(ProposeError::Refused(Refusal::RevisionConflict { actual, .. }))
                    if request.expected_revision.is_none() && attempts < ATTEMPTS_MAX =>
                {
                    attempts += 1;
                    self.activation.poll_here(actual).await;
                }
                Err(error) => return Err(operator_refusal(error)),
            }
        }
    }

    async fn propose_file(&self, file: &ValidatedFile) -> Result<isochrone_council::Applied, ProposeError> {
        let council = &self.local.council;
        let text = file.text.as_ref().to_owned();
        let width = file.placement.width;
        let deadline = self.local.options.propose_deadline;
        if file.has_policies {
            return council
                .apply_file_with_policies(text, file.current_revision, width, file.placement.assignments.clone(), deadline)
                .await;
        }
        council.propose(Command::ApplyFile { text, expected_revision: Some(file.current_revision), width }, deadline).await
    }

    /// A line for each namespace whose new policy moves keys (P5).
    async fn describe_moves(&self, placement: &FilePlacement) -> Vec<String> {
        let names = Vec::from_iter(placement.moves.iter().map(|(name, ..)| name.clone()));
        let members = if names.is_empty() { Vec::new() } else { self.poll_use(&names).await };
        let describe = |(index, (name, old, new)): (usize, &(Namespace, SlotTable, SlotTable))| {
            let held_bytes = members.iter().flatten().map(|(_, uses)| uses[index].held_bytes).fold(0, u64::saturating_add);
            let plan = isochrone_placement::plan(old, new, |_| (0, 0));
            let mib = held_bytes as f64 / (1 << 20) as f64 * plan.moved.slots as f64 / (old.depth().max(1) * usize::from(SLOTS)) as f64;
            // The strong store counts the bytes of all its namespaces together.
            let bound = if self.local.view.load().is_strong(name) { "at most" } else { "about" };
            format!("~ namespace {name}: {} of its {} replicas of slots move, {bound} {mib:.1} MiB", plan.moved.slots, plan.total.slots)
        };
        placement.moves.iter().enumerate().map(describe).collect()
    }

    async fn check_members(&self, file: &ValidatedFile) -> Result<(), OperatorRefusal> {
        if let Some((level, feature)) = file.required_level.as_ref().filter(|_| file.is_changed) {
            self.require_file_level(*level, feature, file.current_level).await?;
        }
        self.require_erased(&file.released).await
    }

    async fn confirm_file(&self, file: ValidatedFile, dry_run: bool, plan: Option<Value>) -> Applied {
        let changed = file.is_changed;
        // The proposal can succeed before this daemon's copy of the council's state shows it.
        let revision = (file.current_revision + u64::from(changed && !dry_run)).max(self.local.council.state().file.revision);
        // An unchanged file is confirmed too: repeating `apply` shows whether a slow daemon has caught up.
        let unconfirmed = if dry_run { Vec::new() } else { self.activation.confirm(revision, ACTIVATION_WAIT).await };
        let warnings = unconfirmed.iter().map(|(member, why)| format!("warning: not confirmed by {}: {why}", name(member)));
        let changes = file.lines.into_iter().chain(warnings).collect();
        Applied { revision, changed, dry_run, changes, plan }
    }

    async fn validate_file(&self, text: Arc<str>, expected_revision: Option<u64>) -> Result<ValidatedFile, OperatorRefusal> {
        let turn = Arc::clone(&self.validating).lock_owned().await;
        let state = self.local.council.state();
        if let Some(expected) = expected_revision.filter(|&expected| expected != state.file.revision) {
            return Err(OperatorRefusal::Revision { current: state.file.revision, expected });
        }
        let (current, local, hook) = (self.local.spec_of(&state.file).await, Arc::clone(&self.local), self.activation.origins.clone());
        let validate = move || {
            // The work continues if the client disconnects.
            let _turn = turn;
            validate(text, &current, &state, &local, hook.as_deref())
        };
        self.local.run_blocking(validate).await
    }
}

pub(super) fn name(member: &Member) -> String {
    format!("node {} in {}", member.node, member.region)
}

/// Parses and compiles the changed sites of a file, which can take seconds.
fn validate(
    text: Arc<str>,
    current: &ClusterSpec,
    state: &ClusterState,
    local: &LocalNode,
    hook: Option<&dyn OriginHook>,
) -> Result<ValidatedFile, OperatorRefusal> {
    let PreparedFile { spec, stored, .. } =
        local.prepare_file(text, current).map_err(|problems| OperatorRefusal::Invalid(problems.to_string()))?;
    if !spec.is_for(&local.cluster) {
        return Err(OperatorRefusal::Invalid(format!("the file is for another cluster; this one is `{}`", local.cluster)));
    }
    let warnings = check_origins_with(&spec, hook).map_err(OperatorRefusal::Invalid)?;
    let mut changes = isochrone_config::diff(current, &spec);
    let refused: Vec<String> = changes.iter().filter_map(|change| rejection_reason(change, &spec)).collect();
    if !refused.is_empty() {
        return Err(OperatorRefusal::Conflict(refused.join("; ")));
    }
    let placement = place(state, local, current, &spec)?;
    changes.retain(|change| !matches!(change, Change::WidthChanged { .. }));
    if placement.width != state.file.width {
        changes.push(Change::WidthChanged { from: state.file.width, to: placement.width });
    }
    let service_changes = current.service_changes(&spec);
    let is_changed = !changes.is_empty() || !service_changes.is_empty();
    let lines = [
        describe_changes(&changes, current, &spec),
        service_changes,
        default_database_notes(current, &spec),
        ineffective_token_notes(&spec, local.options.asks_for_tokens),
        spec.notes(),
        warnings,
    ]
    .concat();
    let released = current.removed_namespaces().difference(spec.removed_namespaces()).cloned().collect();
    Ok(ValidatedFile {
        required_level: spec.required_level(&stored),
        current_level: current.required_level(&state.file.text).map_or(0, |(level, _)| level),
        text: stored,
        has_policies: placement.assignments != PolicyAssignments::default() || state.namespace_policies().next().is_some(),
        placement,
        current_revision: state.file.revision,
        changes,
        is_changed,
        lines,
        released,
    })
}

/// A new namespace with a policy is described by that, instead of its number of replicas.
fn describe_changes(changes: &[Change], current: &ClusterSpec, next: &ClusterSpec) -> Vec<String> {
    let mut lines = Change::describe(changes, current, next);
    for (line, change) in lines.iter_mut().zip(changes) {
        if let Change::NamespaceAdded(spec) = change
            && next.placement(&spec.name).is_some()
        {
            let stays = if next.placement(&spec.name).is_some_and(|placement| placement.stays_in_regions) { ", staying there" } else { "" };
            let mode = spec.mode.as_str();
            let kind = spec.keeping.as_str();
            *line = format!("+ namespace {} (mode {mode}, kind {kind}, {}{stays})", spec.name, policy_of(next, spec));
        }
    }
    lines
}

/// Until an upgrade is finished, all namespaces share the default tables.
fn place(state: &ClusterState, local: &LocalNode, current: &ClusterSpec, next: &ClusterSpec) -> Result<FilePlacement, OperatorRefusal> {
    if local.has_format(LATENCY_TABLES) {
        let tables = local.council.next_tables(state).without(&state.moved_away());
        return FilePlacement::of(state, &tables, current, next).map_err(|error| OperatorRefusal::Conflict(error.to_string()));
    }
    let needs_table = |spec: &&NamespaceSpec| {
        let is_changed = current.namespace(&spec.name).is_some_and(|earlier| earlier.replicas != spec.replicas);
        is_changed || spec.replicas > REPLICAS_MAX || next.placement(&spec.name).is_some()
    };
    match next.namespaces().find(needs_table) {
        Some(spec) => Err(OperatorRefusal::Conflict(format!(
            "the placement of namespace {} needs cluster format 8: upgrade all daemons, and run `isochrone upgrade finish`",
            spec.name
        ))),
        None => Ok(FilePlacement { width: next.replica_width(), assignments: PolicyAssignments::default(), moves: Vec::new() }),
    }
}

/// The first `[[redis_database]]` table removes the default databases, which applications may be using.
fn default_database_notes(current: &ClusterSpec, next: &ClusterSpec) -> Vec<String> {
    if !current.redis_databases().is_empty() || next.redis_databases().is_empty() {
        return Vec::new();
    }
    let note = "note: only the listed Redis databases remain. To keep a default one, such as 1, list it with \
                namespace = \"isochrone-db1\" and channels = \"cache\"";
    vec![note.to_owned()]
}

/// Returns one note for each part of the file's token configuration that has no effect.
fn ineffective_token_notes(spec: &ClusterSpec, asks_for_tokens: bool) -> Vec<String> {
    let auth_is_off = "note: tokens are listed, but this daemon does not require one: set auth.mode = \"tokens\" in its node file";
    let is_unknown = |ns: &Namespace| spec.namespace(ns).is_none() && !ns.as_str().starts_with("isochrone-");
    let rights = spec.tokens.iter().flat_map(|token| token.rights.iter().map(move |grant| (token, grant)));
    let unknown = rights.filter_map(|(token, grant)| match &grant.namespace {
        Scope::One(ns) if is_unknown(ns) => {
            Some(format!("note: token `{}` has rights on the namespace `{ns}`, which does not exist", token.name))
        }
        _ => None,
    });
    let has_tokens = !spec.tokens.is_empty() || !spec.jwt_tokens().is_empty();
    (has_tokens && !asks_for_tokens).then(|| auth_is_off.to_owned()).into_iter().chain(unknown).collect()
}

/// Returns the reason if a change that leads to `spec` is not allowed.
fn rejection_reason(change: &Change, spec: &ClusterSpec) -> Option<String> {
    match change {
        Change::ModeRefused { .. } => Some(change.to_string()),
        Change::NamespaceChanged { name, field: field @ ("kind" | "stay_in_regions"), .. } => {
            Some(format!("namespace {name}: `{field}` is fixed while the namespace exists; create a new namespace and copy the keys"))
        }
        // A table that was left out by mistake must not delete data, even with `--yes`.
        Change::NamespaceRemoved(name) if !spec.removed_namespaces().contains(name) => Some(format!(
            "namespace {name} is missing from the file. To delete it with all of its keys, put `removed_namespaces = [\"{name}\"]` \
             on the first line and run `isochrone apply` again. To keep it, start from `isochrone apply --show`"
        )),
        _ => None,
    }
}
