//! `isochrone apply`: validates a cluster file, proposes it to the council, and waits until it is active.

use std::sync::Arc;
use std::time::Duration;

use isochrone_command::admin::{Applied, ApplyRequest, OperatorRefusal};
use isochrone_config::{Change, ClusterSpec, Scope};
use isochrone_council::{ClusterFile, Command, Member, ProposeError, Refusal};
use isochrone_ident::Namespace;
use serde_json::Value;

use super::AdminService;
use super::origins::check_origins_with;
use crate::cluster::local::{LocalNode, PreparedFile};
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
    width: u8,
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
    /// Whether this file has `removed_namespaces` and the current one does not.
    needs_erasure_support: bool,
    /// The names that leave `removed_namespaces`.
    released: Vec<Namespace>,
}

impl AdminService {
    pub(crate) async fn apply_file(&self, request: ApplyRequest) -> Result<Applied, OperatorRefusal> {
        let (text, mut attempts) = (Arc::<str>::from(request.text), 1);
        loop {
            let file = self.validate_file(Arc::clone(&text), request.expected_revision).await?;
            let plan = self.plan_of_file(&file.changes)?;
            self.check_members(&file).await?;
            if !file.is_changed || request.dry_run {
                return Ok(self.confirm_file(file, request.dry_run, plan).await);
            }
            // The checks above are valid only for the revision that they ran against.
            let command = Command::ApplyFile {
                text: file.text.as_ref().to_owned(),
                expected_revision: Some(file.current_revision),
                width: file.width,
            };
            match self.local.council.propose(command, self.local.options.propose_deadline).await {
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

    async fn check_members(&self, file: &ValidatedFile) -> Result<(), OperatorRefusal> {
        if let Some((level, feature)) = file.required_level.as_ref().filter(|_| file.is_changed) {
            self.require_file_level(*level, feature, file.current_level).await?;
        }
        if file.needs_erasure_support {
            self.require_erasure_support().await?;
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
            validate(text, &current, &state.file, &local, hook.as_deref())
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
    current_file: &ClusterFile,
    local: &LocalNode,
    hook: Option<&dyn OriginHook>,
) -> Result<ValidatedFile, OperatorRefusal> {
    let PreparedFile { spec, stored, .. } =
        local.prepare_file(text, current).map_err(|problems| OperatorRefusal::Invalid(problems.to_string()))?;
    if !spec.is_for(&local.cluster) {
        return Err(OperatorRefusal::Invalid(format!("the file is for another cluster; this one is `{}`", local.cluster)));
    }
    let warnings = check_origins_with(&spec, hook).map_err(OperatorRefusal::Invalid)?;
    let changes = isochrone_config::diff(current, &spec);
    let refused: Vec<String> = changes.iter().filter_map(|change| rejection_reason(change, &spec)).collect();
    if !refused.is_empty() {
        return Err(OperatorRefusal::Conflict(refused.join("; ")));
    }
    let service_changes = current.service_changes(&spec);
    let is_changed = !changes.is_empty() || !service_changes.is_empty();
    let lines = [
        Change::describe(&changes, current, &spec),
        service_changes,
        default_database_notes(current, &spec),
        ineffective_token_notes(&spec, local.options.asks_for_tokens),
        warnings,
    ]
    .concat();
    let needs_erasure_support = spec.has_removed_namespaces() && !current.has_removed_namespaces();
    let released = current.removed_namespaces().difference(spec.removed_namespaces()).cloned().collect();
    Ok(ValidatedFile {
        required_level: spec.required_level(&stored),
        current_level: current.required_level(&current_file.text).map_or(0, |(level, _)| level),
        text: stored,
        width: spec.replica_width(),
        current_revision: current_file.revision,
        changes,
        is_changed,
        lines,
        needs_erasure_support,
        released,
    })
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
        Change::NamespaceChanged { name, field, .. } if matches!(*field, "replicas" | "kind") => {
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
