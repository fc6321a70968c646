//! `isochrone proxy`: one daemon in front of a site, with no node file. Without `--data-dir` or HTTPS, its state is deleted on exit.

mod args;
mod directory;
mod https;
mod message;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use http::Method;
use isochrone_config::ClusterSpec;
use isochrone_ident::NodeId;
use isochrone_server::process::RunOptions;
use isochrone_server::process::load_settings;
use isochrone_server::sites::{StartupFile, check_origins, host_for_upstream};

use crate::args::{DaemonAccess, OutputFormat};
use crate::bearer::BearerSource;
use crate::client::{ApiRequest, DaemonClient, RetryPatience};
use crate::config::{ensure_exists, environment, invalid};
use crate::failure::{CommandFailure, ExitReason};
use crate::{output, serve, state_dir, wait};
pub(crate) use args::ProxyArgs;
use directory::{CACHE, DATA, ProxyDirectory};
pub(crate) use https::domain_name;
use message::ReadyMessage;

const REGION: &str = "local";
/// How long to wait for the daemon to become ready.
const READY_MAX: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);

/// Runs until Ctrl-C or SIGTERM.
///
/// # Errors
/// If the settings are invalid, or the daemon cannot start.
pub(crate) fn proxy(args: &ProxyArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    serve::prepare_process();
    let file = args.file.as_deref().or(args.config.as_deref());
    let (mut text, acme_host) = cluster_file(file, args)?.unzip();
    let (acme_host, mut data_dir) = (acme_host.flatten(), args.data_dir.clone());
    if let Some(host) = acme_host.as_ref().filter(|_| data_dir.is_none()) {
        // A new certificate at each start would soon exceed the CA's rate limit.
        data_dir = Some(state_dir()?.join(host.replace('*', "_")));
    }
    let temporary = data_dir.is_none().then(|| tempfile::Builder::new().prefix("isochrone-proxy-").tempdir()).transpose();
    let temporary = temporary.map_err(|error| CommandFailure::failed("cannot create a temporary data directory", error.to_string()))?;
    let root = data_dir.as_deref().or(temporary.as_ref().map(tempfile::TempDir::path)).unwrap_or(Path::new("."));
    let mut directory = ProxyDirectory::open(root)?;
    let earlier = directory.saved.clone();
    if file.is_some() || args.flags.to.is_some() {
        (directory.saved.flags, directory.saved.has_file, directory.saved.acme_host) = (args.flags.clone(), text.is_some(), acme_host);
        // The sites of an earlier command line would take precedence over `--to`.
        text = text.or(earlier.has_file.then(String::new));
    } else if earlier.flags.to.is_some() || earlier.has_file {
        directory.saved.flags = args.flags.clone().or(earlier.flags.clone());
    } else {
        let detail = format!("{} has no settings from an earlier run", root.display());
        return Err(CommandFailure::new(ExitReason::Usage, "there is no site to serve", detail).advise("Pass --to URL, or a cluster file."));
    }
    let flags = directory.saved.flags.clone();
    let settings = settings(&directory, data_dir.is_some());
    let load = move || load_settings(None, environment(), &settings);
    let loaded = load().map_err(|problems| invalid(&problems))?;
    if earlier.flags.to != flags.to {
        // Every upstream of `--to` has the same site name, and must not get another one's pages.
        directory.clear_cache()?;
    }
    directory.save()?;
    let site = flags.to.clone().or(file.map(|file| format!("the sites in {}", file.display()))).unwrap_or("its saved sites".to_owned());
    let message = ReadyMessage { site, url: site_url(&directory), admin: flags.admin_listen(), data_dir, uses_acme: directory.uses_acme() };
    let (node, (applied, is_applied)) = (directory.node(), std::sync::mpsc::sync_channel(1));
    let startup = text.map(|text| StartupFile { text, applied });
    let has_startup = startup.is_some();
    std::thread::spawn(move || {
        if (!has_startup || is_applied.recv().is_ok()) && wait(ready(message.admin, node)).is_ok() {
            // A closed stdout is not an error.
            let _ = output::line(&message.text(format));
        }
    });
    isochrone_server::process::run(loaded, Box::new(load), RunOptions { startup, ..RunOptions::default() }).map_err(CommandFailure::from)
}

fn site_url(directory: &ProxyDirectory) -> String {
    let address = directory.saved.flags.listen(directory.uses_acme());
    let port = if address.port() == 443 { String::new() } else { format!(":{}", address.port()) };
    directory.saved.acme_host.as_ref().map_or_else(|| format!("http://{address}"), |host| format!("https://{host}{port}"))
}

/// The tables for `--to`, if `--preset` or `--domain` needs them.
fn site_tables(args: &ProxyArgs) -> Result<Option<String>, CommandFailure> {
    let (flags, domains) = (&args.flags, &args.flags.https.domains);
    let Some(to) = flags.to.as_ref().filter(|_| args.preset.is_some() || !domains.is_empty()) else { return Ok(None) };
    let hosts = if domains.is_empty() { "\"*\"".to_owned() } else { format!("{}\nacme = true", toml::Value::from(domains.clone())) };
    let optional =
        |key: &str, value: Option<String>| value.map(|value| format!("{key} = {}\n", toml::Value::from(value))).unwrap_or_default();
    let (host, preset) = (optional("host", host_for_upstream(to)), optional("preset", args.preset.clone()));
    let (to, profile, acme) = (toml::Value::from(to.as_str()), flags.profile(), flags.https.acme_table(flags.has_plain_listener())?);
    Ok(Some(format!("[[origin]]\nname = \"site\"\nhosts = {hosts}\nupstreams = {to}\n{host}profile = \"{profile}\"\n{preset}{acme}")))
}

/// The validated cluster file for FILE, `--preset` and `--domain`, and its first host with `acme`. `None` if none of them is given.
fn cluster_file(file: Option<&Path>, args: &ProxyArgs) -> Result<Option<(String, Option<String>)>, CommandFailure> {
    let read = |path: &Path| ensure_exists(path).and_then(|()| ClusterSpec::read(path).map_err(|problems| invalid(&problems)));
    let written = file.map(read).transpose()?.map(|(_, text)| text);
    let Some(text) = written.into_iter().chain(site_tables(args)?).reduce(|written, site| format!("{written}\n{site}")) else {
        return Ok(None);
    };
    let name = file.map_or("--to".into(), Path::to_string_lossy);
    let spec = ClusterSpec::parse(&text, &name).map_err(|problems| invalid(&problems))?;
    if spec.site_list().iter().len() == 0 && args.flags.to.is_none() {
        return Err(CommandFailure::new(ExitReason::Usage, "there is no site to serve", format!("{name} has no [[origin]]")));
    }
    check_origins(&spec).map_err(|errors| CommandFailure::failed(format!("{name} is invalid"), errors))?;
    let acme_host = spec.site_list().iter().find(|site| site.acme.is_some()).and_then(|site| site.hosts.first().cloned());
    Ok(Some((text, acme_host)))
}

/// The settings that replace a node file. `--set` values come last, so they take precedence.
fn settings(directory: &ProxyDirectory, has_disk_tier: bool) -> Vec<(String, String)> {
    let (flags, uses_acme) = (&directory.saved.flags, directory.uses_acme());
    let file = |name: &str| directory.path(name).display().to_string();
    let own = [
        ("node.region", REGION.to_owned()),
        ("node.data_dir", file(DATA)),
        ("http.listen", "127.0.0.1:0".to_owned()),
        ("admin.listen", flags.admin_listen().to_string()),
        ("peer.listen", "127.0.0.1:0".to_owned()),
        ("peer.ca", file("ca.crt")),
        ("peer.cert", file("node.crt")),
        ("peer.key", file("node.key")),
        ("log.filter", "warn,openraft=error,isochrone_acme=info".to_owned()),
        ("proxy.listen", flags.listen(uses_acme).to_string()),
        ("proxy.profile", flags.profile().to_owned()),
        ("proxy.log.format", "off".to_owned()),
    ];
    let optional = [
        flags.to.clone().filter(|_| flags.https.domains.is_empty()).map(|to| ("proxy.to", to)),
        has_disk_tier.then(|| ("proxy.disk_dir", file(CACHE))),
    ];
    let own = own.into_iter().chain(optional.into_iter().flatten());
    own.map(|(key, value)| (key.to_owned(), value)).chain(flags.overrides(uses_acme)).collect()
}

/// Waits until the daemon is ready. Compares the node id, because another daemon may be using the port.
async fn ready(admin: SocketAddr, node: NodeId) -> Result<(), CommandFailure> {
    let access = DaemonAccess { bearer: BearerSource::Nobody, ca_file: None, timeout: Duration::from_secs(2) };
    let client = DaemonClient::new(&format!("http://{admin}"), &access, RetryPatience::NONE, 1)?;
    let begin = tokio::time::Instant::now();
    while begin.elapsed() < READY_MAX {
        let status = client.json(&ApiRequest::new(Method::GET, "/v1/admin/status")).await.unwrap_or_default();
        if status["ready"] == true && status["node"] == node.to_string() {
            return Ok(());
        }
        tokio::time::sleep(POLL).await;
    }
    Err(CommandFailure::failed("the daemon is not ready", format!("timed out after {} s", READY_MAX.as_secs())))
}
