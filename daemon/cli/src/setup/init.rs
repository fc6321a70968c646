//! `isochrone init`.

use std::net::{IpAddr, SocketAddr};

use isochrone_gossip::certs::{CA_VALIDITY, CertificatePem, create_ca_for_clients, issue_node, issue_server, new_server_key};
use isochrone_gossip::{PeerIdentity, SealKey};
use isochrone_ident::NodeId;
use isochrone_server::survey::join::ClusterListeners;
use serde_json::json;

use super::args::InitArgs;
use super::bootstrap::{CERTIFICATE_LIFETIME, bootstrap};
use super::directory::Readers;
use super::listeners::{HTTP_PORT, HTTPS_PORT, REDIS_PORT, is_taken};
use super::machine::{CLIENT_ENV, HTTPS_CA, Machine, shell_word};
use super::service::Startup;
use crate::args::OutputFormat;
use crate::certs::issue_failure;
use crate::failure::CommandFailure;
use crate::output::show;
use crate::wall_now;

/// Sets up the first machine of a cluster.
///
/// # Errors
/// If a file already exists, a port is in use, or the daemon fails. No file is left behind, unless only starting the service failed.
pub(crate) async fn init(args: &InitArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let mut machine = Machine::prepare(&args.machine, None)?;
    machine.listeners = listeners(args, machine.listen)?;
    let identity = PeerIdentity { cluster: args.cluster.clone(), region: args.machine.region.clone(), node: NodeId(rand::random()) };
    let ca = create_ca_for_clients(&identity.cluster, wall_now(), CA_VALIDITY).map_err(|error| issue_failure(&error))?;
    let own = issue_node(&ca, &identity, &[], wall_now(), CERTIFICATE_LIFETIME).map_err(|error| issue_failure(&error))?;
    let address = machine.peer_address();
    machine.directory.write("ca.key", &ca.key, Readers::Owner)?;
    machine.directory.write("seal.key", &SealKey::generate_pem().map_err(|error| issue_failure(&error))?, Readers::Daemon)?;
    let (key, public_key) = new_server_key().map_err(|error| issue_failure(&error))?;
    let certificate =
        issue_server(&ca, &machine.https_names(), &public_key, wall_now(), CA_VALIDITY).map_err(|error| issue_failure(&error))?;
    machine.write_files(
        &identity,
        &own,
        &ca.certificate,
        &ca.certificate,
        &CertificatePem { certificate, key },
        std::slice::from_ref(&address),
    )?;
    let token = bootstrap(&mut machine, args.token_ttl).await?;
    let files = machine.commit()?;
    let startup = Startup::attempt(&machine).await;

    let mut result = token.to_json();
    result["cluster"] = json!(identity.cluster);
    result["node"] = json!(identity.node.to_string());
    result["advertise"] = json!(address);
    result["files"] = json!(files);
    result["started"] = json!(startup.is_ready());
    show(format, &result, |_| {
        format!(
            "Created the cluster {cluster}. This machine is node {node}, advertised as {address}.\n{startup}\n\n{join}\n\
             To run commands here, use sudo, or load {env}.\n\
             Clients verify every member with {dir}/{HTTPS_CA}.\n\n\
             Save ca.key, seal.key and admin-token from {dir} in a safe place off this machine, and then delete ca.key here.\n\
             Copy seal.key to a second member, so that certificates are still renewed if this machine is lost.",
            cluster = identity.cluster,
            node = identity.node,
            startup = startup.text(),
            join = token.instructions(),
            env = shell_word(&machine.file(CLIENT_ENV).to_string_lossy()),
            dir = machine.directory.path().display(),
        )
    })?;
    startup.into_result()
}

fn listeners(args: &InitArgs, listen: IpAddr) -> Result<ClusterListeners, CommandFailure> {
    let listeners = ClusterListeners {
        proxy: args.proxy.then_some(SocketAddr::new(listen, HTTPS_PORT)),
        proxy_plain: args.proxy.then_some(SocketAddr::new(listen, HTTP_PORT)),
        has_acme: true,
        has_certificate_files: false,
        redis: args.redis.then_some(SocketAddr::new(listen, REDIS_PORT)),
        has_redis_tls: true,
    };
    if let Some(address) = listeners.addresses().find(|address| is_taken(*address)) {
        return Err(CommandFailure::failed(format!("cannot listen on {address}"), "it is in use")
            .advise("Stop the program that uses the port, or leave out --proxy or --redis."));
    }
    Ok(listeners)
}
