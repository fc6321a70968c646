//! The admin API: metrics, health checks, cluster operations and the status page.
//!
//! `/metrics`, `/livez`, `/readyz`, `/healthz`, `/v1/health` and the status page need no token, because they expose no data and change
//! nothing. Everything under `/v1/admin` needs the right `admin` on `*`, unless tokens are off. The right `monitor` opens a read-only part
//! of it: see `admin/monitor.rs`.

pub(crate) mod audit;
mod backup;
pub(crate) mod certificates;
pub(crate) mod enrollment;
mod invalidation;
pub(crate) mod lifecycle;
mod monitor;
mod purging;
mod tail;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, Stream};
use http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_MATCH};
use http::{HeaderValue, Method, Request, Response, StatusCode, request};
use isochrone_http::limits::EdgeLimits;
use isochrone_ident::{NodeId, WallMicros};
use isochrone_listener::auth::{Auth, ClientIdentity, Right};
use serde::Serialize;
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::api::{WallClock, check_host, check_origin, check_size, identify, json_line, whole, without_body};
use crate::auth::StreamGuard;
use crate::body::ResponseBody;
use crate::budget::BodyBudget;
use crate::connection::RequestHandler;
use crate::headers;
use crate::meter::RequestMeter;
use crate::operator::{ApplyRequest, Operator, RepairProgress, RepairRequest};
use crate::path::QueryParameters;
use crate::problem::{ApiProblem, Kind, explain};
use crate::route::namespace_and_key;
use crate::sites::SiteOperator;
use crate::survey::{ClusterSurvey, SurveyRoutes};
use crate::upload::{self, RequestBody, WholeUpload};
use audit::{AuditLog, PendingAudit};
use certificates::CertificateOperator;
use monitor::Access;

/// The size limit of a request body, and the wording of the error for exceeding it.
struct DocumentLimit {
    name: &'static str,
    bytes_max: u64,
    advice: &'static str,
}

const DOCUMENT: DocumentLimit = DocumentLimit { name: "the body", bytes_max: 1 << 20, advice: "this limit of the admin listener is fixed" };
/// The limit before compression. The node checks what remains after it.
const CLUSTER_FILE: DocumentLimit = DocumentLimit { name: "the cluster file", bytes_max: 16 << 20, ..DOCUMENT };
/// Enough for 10,000 URLs of 800 bytes. A purge travels to the other daemons in one message, so it has to stay well below a frame.
const PURGE: DocumentLimit = DocumentLimit { name: "the purge", bytes_max: 8 << 20, advice: "split it into several requests" };

/// The minimum interval between two progress lines of a repair.
const PROGRESS_EVERY: Duration = Duration::from_millis(250);

const PAGE: &str = concat!(
    include_str!("status/page.html"),
    "<script>\n",
    include_str!("status/daemon.js"),
    include_str!("status/cluster.js"),
    include_str!("status/map.js"),
    include_str!("status/poll.js"),
    "</script>\n</body>\n</html>\n"
);

/// Renders the metrics in the Prometheus text format.
pub type RenderMetrics = Arc<dyn Fn() -> String + Send + Sync>;

/// The admin API. Clones share their state.
#[derive(Clone)]
pub struct Admin(Arc<AdminInner>);

struct AdminInner {
    operator: Arc<dyn Operator>,
    sites: Option<Arc<dyn SiteOperator>>,
    auth: Arc<Auth>,
    limits: EdgeLimits,
    /// A separate budget, so that client traffic cannot lock operators out.
    bodies: BodyBudget,
    metrics: RenderMetrics,
    wall: WallClock,
    page: Response<()>,
    meter: RequestMeter,
    survey: SurveyRoutes,
    audit: OnceLock<Arc<dyn AuditLog>>,
    certificates: OnceLock<Arc<dyn CertificateOperator>>,
    backend: OnceLock<Arc<dyn isochrone_command::Backend>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AdminTarget {
    Page,
    Metrics,
    Live,
    Ready,
    Health,
    Daemons,
    Examine,
    Status,
    Members,
    Member,
    Placement,
    KeyPlacement,
    RoundTrips,
    Config,
    Apply,
    Reload,
    Leave,
    Lifecycle,
    JoinToken,
    MachineTokens,
    MachineToken,
    Enroll,
    PrepareJoin,
    Emulation,
    Replication,
    Strong,
    Namespaces,
    Upgrade,
    Repair,
    Backup,
    Sites,
    Why,
    Purge,
    Warm,
    Tail,
    Audit,
    Certificates,
    Certificate,
    Compat,
    Problem,
}

/// An admin route: its handler, its metric label, its path, whether the path is a prefix that needs a suffix, and its methods.
struct AdminRoute(AdminTarget, &'static str, &'static str, bool, &'static [Method]);

const GET: &[Method] = &[Method::GET, Method::HEAD];
const POST: &[Method] = &[Method::POST];

static ROUTES: &[AdminRoute] = &[
    AdminRoute(AdminTarget::Page, "page", "/", false, GET),
    AdminRoute(AdminTarget::Metrics, "metrics", "/metrics", false, GET),
    AdminRoute(AdminTarget::Live, "livez", "/livez", false, GET),
    AdminRoute(AdminTarget::Ready, "readyz", "/readyz", false, GET),
    AdminRoute(AdminTarget::Ready, "readyz", "/healthz", false, GET),
    AdminRoute(AdminTarget::Health, "readyz", "/v1/health", false, GET),
    AdminRoute(AdminTarget::Daemons, "admin_daemons", "/v1/admin/daemons", false, GET),
    AdminRoute(AdminTarget::Examine, "admin_examine", "/v1/admin/examine", false, POST),
    AdminRoute(AdminTarget::Problem, "problems", "/problems/", true, GET),
    AdminRoute(AdminTarget::Status, "admin_status", "/v1/admin/status", false, GET),
    AdminRoute(AdminTarget::Members, "admin_members", "/v1/admin/members", false, GET),
    AdminRoute(AdminTarget::Member, "admin_members", "/v1/admin/members/", true, &[Method::DELETE]),
    AdminRoute(AdminTarget::Placement, "admin_placement", "/v1/admin/placement", false, GET),
    AdminRoute(AdminTarget::KeyPlacement, "admin_placement", "/v1/admin/placement/", true, GET),
    AdminRoute(AdminTarget::RoundTrips, "admin_round_trips", "/v1/admin/round-trips", false, GET),
    AdminRoute(AdminTarget::Config, "admin_config", "/v1/admin/config", false, GET),
    AdminRoute(AdminTarget::Apply, "admin_apply", "/v1/admin/apply", false, &[Method::GET, Method::HEAD, Method::POST]),
    AdminRoute(AdminTarget::Reload, "admin_reload", "/v1/admin/reload", false, POST),
    AdminRoute(AdminTarget::Leave, "admin_leave", "/v1/admin/leave", false, POST),
    AdminRoute(AdminTarget::Lifecycle, "admin_departures", "/v1/admin/departures/", true, lifecycle::METHODS),
    AdminRoute(AdminTarget::Lifecycle, "admin_renewal", "/v1/admin/renewal", false, lifecycle::METHODS),
    AdminRoute(AdminTarget::JoinToken, "admin_join_token", "/v1/admin/join-token", false, &[Method::PUT, Method::DELETE]),
    AdminRoute(AdminTarget::MachineTokens, "admin_machine_tokens", "/v1/admin/machine-tokens", false, GET),
    AdminRoute(AdminTarget::MachineToken, "admin_machine_tokens", "/v1/admin/machine-tokens/", true, &[Method::DELETE]),
    AdminRoute(AdminTarget::Enroll, "join", "/v1/join", false, POST),
    AdminRoute(AdminTarget::PrepareJoin, "join", "/v1/join/prepare", false, POST),
    AdminRoute(AdminTarget::Replication, "admin_replication", "/v1/admin/replication", false, GET),
    AdminRoute(AdminTarget::Upgrade, "admin_upgrade", "/v1/admin/upgrade", false, GET),
    AdminRoute(AdminTarget::Upgrade, "admin_upgrade", "/v1/admin/upgrade/finish", false, POST),
    AdminRoute(AdminTarget::Strong, "admin_strong", "/v1/admin/strong", false, GET),
    AdminRoute(AdminTarget::Namespaces, "admin_namespaces", "/v1/admin/namespaces", false, GET),
    AdminRoute(AdminTarget::Repair, "admin_repair", "/v1/admin/repair", false, POST),
    AdminRoute(AdminTarget::Backup, "admin_backup", "/v1/admin/backup", false, POST),
    AdminRoute(AdminTarget::Sites, "admin_sites", "/v1/admin/sites", false, GET),
    AdminRoute(AdminTarget::Why, "admin_why", "/v1/admin/why", false, POST),
    AdminRoute(AdminTarget::Purge, "admin_purge", "/v1/admin/purge", false, POST),
    AdminRoute(AdminTarget::Warm, "admin_warm", "/v1/admin/warm", false, POST),
    AdminRoute(AdminTarget::Tail, "admin_tail", "/v1/admin/tail", false, POST),
    AdminRoute(AdminTarget::Audit, "admin_audit", "/v1/admin/audit", false, &[Method::GET]),
    AdminRoute(AdminTarget::Certificates, "admin_certificates", "/v1/admin/certificates", false, GET),
    AdminRoute(AdminTarget::Certificate, "admin_certificates", "/v1/admin/certificates/", true, POST),
    AdminRoute(AdminTarget::Compat, "compat", "/compat/", true, &[]),
    // For plugins whose host is configurable but whose path is not.
    AdminRoute(AdminTarget::Compat, "compat", "/client/v4/", true, &[]),
    AdminRoute(AdminTarget::Compat, "compat", "/service/", true, &[]),
    AdminRoute(AdminTarget::Compat, "compat", "/service", false, &[]),
    AdminRoute(AdminTarget::Compat, "compat", "/purge/", true, &[]),
    AdminRoute(AdminTarget::Compat, "compat", "/tokens/self", false, &[]),
    AdminRoute(AdminTarget::Emulation, "admin_emulation", "/v1/admin/emulation", false, &[Method::GET, Method::HEAD, Method::PUT]),
];

/// Returns a path's index in the table, its route, and the rest of the path.
fn resolve(path: &str) -> Option<(usize, &'static AdminRoute, &str)> {
    ROUTES.iter().enumerate().find_map(|(index, route)| {
        let tail = path.strip_prefix(route.2)?;
        (route.3 != tail.is_empty()).then_some((index, route, tail))
    })
}

impl AdminTarget {
    /// Whether no right is needed. `Enroll` and `PrepareJoin` check the join token in their body instead.
    const fn is_open(self) -> bool {
        matches!(
            self,
            Self::Page | Self::Metrics | Self::Live | Self::Ready | Self::Health | Self::Problem | Self::Enroll | Self::PrepareJoin
        )
    }

    const fn query(self) -> &'static [&'static str] {
        match self {
            Self::Ready => &["verbose"],
            Self::Health => &["allow_cut_off"],
            Self::Daemons => &["since"],
            Self::Audit => &["since", "follow"],
            Self::Apply => &["dry_run"],
            Self::Member => &["lost"],
            Self::Placement => &["plan"],
            _ => &[],
        }
    }
}

impl Admin {
    /// Creates the admin API for a daemon, using the system clock.
    #[must_use]
    pub fn new(operator: Arc<dyn Operator>, auth: Arc<Auth>, limits: EdgeLimits, metrics: RenderMetrics) -> Self {
        Self::with_sites(operator, None, auth, limits, metrics, Arc::new(isochrone_http::system_clock::now))
    }

    /// Like [`Admin::new`], with a given clock and, if the daemon is a caching proxy, its sites.
    #[must_use]
    pub fn with_sites(
        operator: Arc<dyn Operator>,
        sites: Option<Arc<dyn SiteOperator>>,
        auth: Arc<Auth>,
        limits: EdgeLimits,
        metrics: RenderMetrics,
        wall: WallClock,
    ) -> Self {
        let meter = RequestMeter::new(ROUTES.iter().map(|route| route.1));
        let bodies = BodyBudget::new(limits.bodies_bytes);
        Self(Arc::new(AdminInner {
            operator,
            sites,
            auth,
            limits,
            bodies,
            metrics,
            wall,
            page: page(),
            meter,
            survey: SurveyRoutes::default(),
            audit: OnceLock::new(),
            certificates: OnceLock::new(),
            backend: OnceLock::new(),
        }))
    }

    fn sites(&self) -> Result<&dyn SiteOperator, ApiProblem> {
        let nowhere = || Kind::NoSuchThing.because("the caching proxy is not enabled on this daemon: `proxy.listen` is not set");
        self.0.sites.as_deref().ok_or_else(nowhere)
    }

    /// Serves the cluster-wide routes from `survey`. Only the first call has an effect.
    #[must_use]
    pub fn with_survey(self, survey: Arc<dyn ClusterSurvey>) -> Self {
        let _ = self.0.survey.0.set(survey);
        self
    }

    /// Handles a request. Errors are returned as problem responses.
    pub async fn handle<B: RequestBody>(&self, request: Request<B>) -> Response<ResponseBody> {
        let started = Instant::now();
        let (parts, body) = request.into_parts();
        let method = parts.method.clone();
        let position = resolve(parts.uri.path()).map(|(index, ..)| index);
        let response = self.dispatch(parts, body).await.unwrap_or_else(ApiProblem::into_response);
        let mut response = if method == Method::HEAD { without_body(response) } else { response };
        response.headers_mut().entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
        self.0.meter.count(self.0.meter.index(position), &method, response.status(), started.elapsed());
        response
    }

    async fn dispatch<B: RequestBody>(&self, parts: request::Parts, body: B) -> Result<Response<ResponseBody>, ApiProblem> {
        check_size(&parts, &self.0.limits)?;
        let Some((_, route, tail)) = resolve(parts.uri.path()) else {
            return Err(Kind::NoSuchRoute.because("no route of the admin listener matches this path"));
        };
        if route.0 == AdminTarget::Compat {
            return self.compat(parts, body).await;
        }
        let (identity, access) = self.check(route.0, &parts).await?;
        if !route.4.contains(&parts.method) {
            let allow: Vec<&str> = route.4.iter().map(Method::as_str).collect();
            return Err(ApiProblem::method_not_allowed(&allow.join(", ")));
        }
        let query = QueryParameters::parse(parts.uri.query(), route.0.query())?;
        let mut audit = self.pending_audit(route.0, &parts.method, tail, &identity);
        let result = match route.0 {
            AdminTarget::Lifecycle => self.lifecycle(tail, &parts, body, &mut audit).await,
            AdminTarget::Audit => self.audit_events(&query, &identity).await,
            AdminTarget::Upgrade if parts.method.is_safe() => json(&self.0.operator.upgrade().await?),
            target if parts.method.is_safe() => self.handle_read(target, tail, &query, access).await,
            target => self.handle_write((target, tail), &query, &parts, body, &identity, &mut audit).await,
        };
        let response = result.unwrap_or_else(ApiProblem::into_response);
        audit.finish(response.status()).await;
        Ok(response)
    }

    async fn check(&self, target: AdminTarget, parts: &request::Parts) -> Result<(ClientIdentity, Access), ApiProblem> {
        if target.is_open() {
            return Ok((ClientIdentity::Anyone, Access::Redacted));
        }
        let identity = identify(&self.0.auth, &parts.headers).await?;
        check_host(parts, &identity, &self.0.limits)?;
        check_origin(parts, &identity, &[])?;
        Access::of(&identity, target).map(|access| (identity, access))
    }

    async fn handle_read(
        &self,
        target: AdminTarget,
        tail: &str,
        query: &QueryParameters,
        access: Access,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let operator = &self.0.operator;
        match target {
            AdminTarget::Page => Ok(self.page()),
            AdminTarget::Metrics => {
                crate::namespaces::update_metrics(&operator.namespaces());
                crate::meter::record_health(operator.health());
                Ok(whole("text/plain; version=0.0.4; charset=utf-8", Bytes::from((self.0.metrics)())))
            }
            AdminTarget::Live => Ok(self.live()),
            AdminTarget::Ready => Ok(self.ready(query.boolean("verbose")?)),
            AdminTarget::Health => self.0.survey.health(query),
            AdminTarget::Daemons => json(&access.daemons(self.0.survey.reports(query).await?)),
            AdminTarget::Examine => Err(ApiProblem::method_not_allowed("POST")),
            AdminTarget::Problem => {
                let text = explain(tail).ok_or_else(|| Kind::NoSuchRoute.because("there is no such problem type"))?;
                Ok(whole("text/plain; charset=utf-8", Bytes::from(text)))
            }
            AdminTarget::Status => json(&StatusDocument { health: operator.health(), status: operator.status() }),
            AdminTarget::Members => json(&serde_json::json!({ "members": operator.members() })),
            AdminTarget::Placement => match query.text("plan")? {
                None => json(&operator.placement()),
                Some(change) => json(&operator.plan(change)?),
            },
            AdminTarget::KeyPlacement => {
                let (ns, key) = namespace_and_key(tail)?;
                json(&operator.placement_of(&ns, &key)?)
            }
            AdminTarget::RoundTrips => json(&operator.round_trips()),
            AdminTarget::Config => json(&operator.config()),
            AdminTarget::Apply => Ok(self.cluster_file()),
            AdminTarget::Emulation => {
                json(&operator.emulation().ok_or_else(|| Kind::NoSuchThing.because("network emulation is not enabled on this daemon"))?)
            }
            AdminTarget::Replication => json(&access.replication(operator.replication()?).with_concerns()),
            AdminTarget::Upgrade => Err(ApiProblem::method_not_allowed("POST")),
            AdminTarget::Strong => json(&operator.strong()?.with_concerns()),
            AdminTarget::Namespaces => json(&serde_json::json!({ "namespaces": operator.namespaces() })),
            AdminTarget::Backup => Err(ApiProblem::method_not_allowed("POST")),
            AdminTarget::MachineTokens => json(&self.0.survey.survey()?.machine_tokens().await),
            AdminTarget::Certificates => self.certificate_report().await,
            AdminTarget::Sites => {
                // With thousands of sites this takes long enough to fail a health check on the same thread.
                let admin = self.clone();
                let report = tokio::task::spawn_blocking(move || json(&access.sites(admin.sites()?.sites()))).await;
                report.map_err(|error| Kind::Internal.because(error.to_string()))?
            }
            _ => Err(ApiProblem::method_not_allowed("POST")),
        }
    }

    async fn handle_write<B: RequestBody>(
        &self,
        (target, tail): (AdminTarget, &str),
        query: &QueryParameters,
        parts: &request::Parts,
        body: B,
        identity: &ClientIdentity,
        audit: &mut PendingAudit,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let operator = &self.0.operator;
        match target {
            AdminTarget::Member => {
                let node: NodeId = tail.parse().map_err(|e: isochrone_ident::InvalidId| ApiProblem::malformed(e.to_string()))?;
                operator.remove_member(node, query.boolean("lost")?).await?;
                Ok(no_content())
            }
            AdminTarget::Examine => self.0.survey.examine().await,
            AdminTarget::Apply => self.apply(query, parts, body, audit).await,
            AdminTarget::Upgrade => json(&operator.finish_upgrade().await?),
            AdminTarget::Reload => {
                let reloaded = operator.reload().await?;
                audit.begin("reload", reloaded.changed.clone());
                json(&reloaded)
            }
            AdminTarget::Certificate => self.renew_certificate(tail, audit).await,
            AdminTarget::Leave => {
                operator.leave().await?;
                Ok(no_content())
            }
            AdminTarget::Emulation => {
                let document = self.document(parts, body).await?;
                let wanted =
                    serde_json::from_slice(&document.bytes).map_err(|e| ApiProblem::malformed(format!("the body is not JSON: {e}")))?;
                json(&operator.set_emulation(wanted)?)
            }
            AdminTarget::Repair => self.repair(parts, body, identity).await,
            AdminTarget::Tail => self.tail(parts, body, identity).await,
            AdminTarget::JoinToken => self.join_token(parts, body).await,
            AdminTarget::MachineToken => self.revoke_machine_token(tail).await,
            AdminTarget::PrepareJoin => self.prepare_join(parts, body, audit).await,
            AdminTarget::Enroll => self.enroll(parts, body, audit).await,
            AdminTarget::Why => {
                let sites = self.sites()?;
                json(&sites.why(&self.document(parts, body).await?.bytes).await?)
            }
            AdminTarget::Warm => {
                let sites = self.sites()?;
                json(&sites.warm(&self.document(parts, body).await?.bytes).await?)
            }
            AdminTarget::Backup => self.backup(parts, body, audit).await,
            AdminTarget::Purge => self.purge(parts, body, audit).await,
            _ => Err(ApiProblem::method_not_allowed("GET, HEAD")),
        }
    }

    /// Reads a TOML or JSON body, and normalizes its encoding and any characters that an editor or a paste has substituted.
    async fn document<B: RequestBody>(&self, parts: &request::Parts, body: B) -> Result<WholeUpload, ApiProblem> {
        self.document_within(&DOCUMENT, parts, body).await
    }

    async fn document_within<B: RequestBody>(
        &self,
        limit: &DocumentLimit,
        parts: &request::Parts,
        body: B,
    ) -> Result<WholeUpload, ApiProblem> {
        let upload = upload::whole(&parts.headers, body, limit.bytes_max, &self.0.limits, &self.0.bodies).await;
        let WholeUpload { bytes, held } = upload.map_err(|problem| problem.with_body_limit(limit.name, limit.bytes_max, limit.advice))?;
        let text = isochrone_text::decode(&bytes).map_err(|error| ApiProblem::malformed(format!("the body's {error}")))?;
        Ok(WholeUpload { bytes: isochrone_text::plain_syntax(&text).into(), held })
    }

    /// Starts a repair, and streams its progress until it is done.
    async fn repair<B: RequestBody>(
        &self,
        parts: &request::Parts,
        body: B,
        identity: &ClientIdentity,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let WholeUpload { bytes, held: _held } = self.document(parts, body).await?;
        let request = if bytes.trim_ascii().is_empty() { RepairRequest::default() } else { repair_request(&bytes)? };
        let progress = self.0.operator.repair(request).await?;
        Ok(self.json_lines(repair_lines(progress), identity))
    }

    /// An open-ended response, which ends when its token loses the `admin` right.
    fn json_lines(&self, lines: impl Stream<Item = Bytes> + Send + 'static, identity: &ClientIdentity) -> Response<ResponseBody> {
        let guard =
            StreamGuard { auth: Arc::clone(&self.0.auth), identity: identity.clone(), right: Right::Admin, namespace: None, notice: None };
        let mut response = Response::new(ResponseBody::stream(lines, guard));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/x-ndjson"));
        response
    }

    async fn apply<B: RequestBody>(
        &self,
        query: &QueryParameters,
        parts: &request::Parts,
        body: B,
        audit: &mut PendingAudit,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let dry_run = query.boolean("dry_run")?;
        let expected_revision = headers::text(&parts.headers, &IF_MATCH)?.map(revision).transpose()?;
        let WholeUpload { bytes, held: _held } = self.document_within(&CLUSTER_FILE, parts, body).await?;
        let text = String::from_utf8(bytes.into()).map_err(|_| ApiProblem::malformed("the cluster file must be UTF-8"))?;
        if !dry_run {
            audit.begin("apply", None);
        }
        let applied = self.0.operator.apply(ApplyRequest { text, dry_run, expected_revision }).await?;
        if applied.changed && !dry_run {
            audit.begin("apply", applied.audit_details());
        } else {
            audit.cancel();
        }
        let mut response = json(&applied)?;
        response.headers_mut().insert(ETAG, revision_etag(applied.revision));
        Ok(response)
    }

    fn cluster_file(&self) -> Response<ResponseBody> {
        let (text, revision) = self.0.operator.cluster_file();
        let mut response = whole("application/toml", Bytes::from(text));
        response.headers_mut().insert(ETAG, revision_etag(revision));
        response
    }

    fn live(&self) -> Response<ResponseBody> {
        match self.0.operator.alive() {
            Ok(()) => whole("text/plain; charset=utf-8", Bytes::from_static(b"ok\n")),
            Err(reason) => unavailable(format!("{reason}\n")),
        }
    }

    /// Responds in the format of Kubernetes components: a line per check, then the overall result.
    fn ready(&self, verbose: bool) -> Response<ResponseBody> {
        let checks = self.0.operator.checks();
        let is_ready = checks.iter().all(|check| check.ok);
        let line = |check: &crate::operator::Check| {
            let (mark, word) = if check.ok { ("+", "ok") } else { ("-", "failed") };
            format!("[{mark}]{} {word}: {}\n", check.name, check.detail)
        };
        let mut text: String = checks.iter().filter(|check| verbose || !check.ok).map(line).collect();
        if let Some(health) = self.0.operator.health().filter(|health| health.level != crate::HealthLevel::Good) {
            text.insert_str(0, &format!("[!]{}\n", health.sentence));
        }
        text.push_str(if is_ready { "ok\n" } else { "not ready\n" });
        if is_ready { whole("text/plain; charset=utf-8", Bytes::from(text)) } else { unavailable(text) }
    }

    fn page(&self) -> Response<ResponseBody> {
        let mut response = whole("text/html; charset=utf-8", Bytes::from_static(PAGE.as_bytes()));
        response.headers_mut().extend(self.0.page.headers().clone());
        response
    }
}

/// The body of `/v1/admin/status`.
#[derive(serde::Serialize)]
struct StatusDocument {
    #[serde(skip_serializing_if = "Option::is_none")]
    health: Option<crate::HealthSummary>,
    #[serde(flatten)]
    status: crate::Status,
}

/// The status page's security headers. Its one script is allowed by hash, and nothing may be loaded from elsewhere.
fn page() -> Response<()> {
    use base64::Engine;
    let script = PAGE.split_once("<script>").and_then(|(_, rest)| rest.split_once("</script>")).map_or("", |(script, _)| script);
    let hash = base64::engine::general_purpose::STANDARD.encode(Sha256::digest(script.as_bytes()));
    let policy = format!(
        "default-src 'none'; style-src 'unsafe-inline'; script-src 'sha256-{hash}'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let mut response = Response::new(());
    let policy = HeaderValue::try_from(policy).unwrap_or(HeaderValue::from_static("default-src 'none'"));
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, policy);
    response.headers_mut().insert("x-content-type-options", HeaderValue::from_static("nosniff"));
    response.headers_mut().insert("referrer-policy", HeaderValue::from_static("no-referrer"));
    response
}

fn json(value: &impl Serialize) -> Result<Response<ResponseBody>, ApiProblem> {
    let text = serde_json::to_string(value).map_err(|e| Kind::Internal.because(format!("cannot serialize the response as JSON: {e}")))?;
    Ok(json_line(text))
}

fn repair_request(bytes: &[u8]) -> Result<RepairRequest, ApiProblem> {
    let request = crate::json::object(bytes);
    request.map_err(|e| {
        ApiProblem::malformed(format!(
            "invalid body for a repair: {e}; send {{\"namespace\": \"data\"}}, or no body to repair all namespaces"
        ))
    })
}

/// Emits a line when the progress changes, at most one per [`PROGRESS_EVERY`]. The last line has `done`, or the error that ended the
/// repair.
fn repair_lines(progress: watch::Receiver<RepairProgress>) -> impl Stream<Item = Bytes> {
    stream::unfold(Some((progress, true)), |state| async {
        let (mut progress, is_first) = state?;
        if !is_first {
            tokio::time::sleep(PROGRESS_EVERY).await;
            if progress.changed().await.is_err() {
                let problem = Kind::Internal.because("the repair stopped unexpectedly; see the daemon's log");
                return Some((progress_line(&serde_json::json!({ "done": false, "problem": problem.to_json() })), None));
            }
        }
        let newest = progress.borrow_and_update().clone();
        let line = progress_line(&newest);
        Some((line, if newest.done { None } else { Some((progress, false)) }))
    })
}

fn progress_line(line: &impl Serialize) -> Bytes {
    let mut text = serde_json::to_vec(line).unwrap_or_default();
    text.push(b'\n');
    text.into()
}

fn no_content() -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

fn unavailable(text: String) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::whole(Bytes::from(text)));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

fn revision(field: &str) -> Result<u64, ApiProblem> {
    let inner = field.trim().strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    let number = inner.and_then(|text| text.parse().ok());
    number.ok_or_else(|| ApiProblem::malformed("`If-Match` must be a revision as returned in `ETag`: a number in double quotes"))
}

fn revision_etag(revision: u64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{revision}\"")).unwrap_or(HeaderValue::from_static("\"\""))
}

impl RequestHandler for Admin {
    fn now(&self) -> WallMicros {
        (self.0.wall)()
    }

    fn respond<B: RequestBody>(&self, request: Request<B>) -> BoxFuture<'static, Response<ResponseBody>> {
        let admin = self.clone();
        Box::pin(async move { admin.handle(request).await })
    }
}
