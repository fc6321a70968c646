//! `isochrone certs`. Key files are readable only by their owner, nothing is overwritten without `--force`, and each command prints the
//! next step.

use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use isochrone_gossip::PeerIdentity;
use isochrone_gossip::certs::{CertificatePem, IssueError, create_ca_for_clients, issue_client, issue_node};
use isochrone_ident::NodeId;
use isochrone_pem::PemFault;
use rand::RngExt;
use serde_json::json;

use super::args::{CaArgs, CertsCommand, ClientCertArgs, NodeCertArgs, OutputFormat};
use super::failure::{CommandFailure, ExitReason};
use super::node_id_prefix::NodeIdPrefix;
use super::output::show;
use super::wall_now;

/// The warning for a CA created by an earlier release.
const ED25519_CA_WARNING: &str = "Browsers and Apple's clients reject this certificate, because its CA signs with Ed25519, which \
    they do not support. Create a new CA for them (`isochrone certs ca --dir DIR`); `peer.ca` can hold both CAs while the daemons migrate.";

/// `isochrone certs`.
///
/// # Errors
/// If a file already exists, or cannot be read, written or parsed. No file is left half written.
pub(crate) fn certs(command: &CertsCommand, format: OutputFormat) -> Result<(), CommandFailure> {
    match command {
        CertsCommand::Ca(args) => ca(args, format),
        CertsCommand::Node(args) => node(args, format),
        CertsCommand::Client(args) => client(args, format),
        CertsCommand::Renewal(command) => super::wait(super::renewal::run(command, format)),
    }
}

fn ca(args: &CaArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let files = prepare_output(&args.dir, &["ca.crt", "ca.key"], args.force)?;
    let ca = create_ca_for_clients(&args.cluster, wall_now(), args.valid_for).map_err(|error| issue_failure(&error))?;
    write(&ca, &args.dir, "ca")?;
    let next = format!(
        "Keep ca.key off the machines that daemons run on. Next, for each daemon:\n  \
         isochrone certs node --ca-dir {dir} --cluster {cluster} --region REGION --dir DIR",
        dir = args.dir.display(),
        cluster = args.cluster,
    );
    print_result(format, &files, json!({"cluster": args.cluster}), &next)
}

fn node(args: &NodeCertArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let files = prepare_output(&args.dir, &["node.crt", "node.key", "ca.crt"], args.force)?;
    let ca = read_ca(&args.ca_dir)?;
    let existing = identity_in(&files[0]).filter(|existing| existing.cluster == args.cluster && existing.region == args.region);
    let node = args.node.as_ref().map_or_else(
        || Ok(existing.map_or_else(|| NodeId(rand::rng().random()), |existing| existing.node)),
        |node| resolve_node_id(node, &files[0]),
    )?;
    let identity = PeerIdentity { cluster: args.cluster.clone(), region: args.region.clone(), node };
    let issued = issue_node(&ca, &identity, &args.host, wall_now(), args.valid_for).map_err(|error| issue_failure(&error))?;
    write(&issued, &args.dir, "node")?;
    let bundle = args.dir.join("ca.crt");
    fs::write(&bundle, &ca.certificate).map_err(|error| CommandFailure::file("write", &bundle, &error))?;
    let mut next = format!(
        "The daemon is {node}. Put this in its node file:\n  [node]\n  cluster = \"{}\"\n  region = \"{}\"\n  [peer]\n  ca = {:?}\n  cert = {:?}\n  key = {:?}\n\
         Before it expires, renew it with the same command and --force. The id is kept, and the daemon reloads the files.\n\
         Or let the cluster renew it: isochrone certs delegate",
        args.cluster, args.region, files[2], files[0], files[1],
    );
    let mut members = json!({"cluster": args.cluster, "region": args.region, "node": node.to_string()});
    if !args.host.is_empty() && !ca.is_for_every_client() {
        next.push_str(&format!("\n{ED25519_CA_WARNING}"));
        members["notes"] = json!([ED25519_CA_WARNING]);
    }
    print_result(format, &files, members, &next)
}

fn identity_in(certificate: &Path) -> Option<PeerIdentity> {
    PeerIdentity::of_certificate(isochrone_pem::certificates(&fs::read(certificate).ok()?).ok()?.first()?).ok()
}

/// Resolves `--node`. An id prefix is enough if it matches the certificate that is being renewed.
fn resolve_node_id(node: &NodeIdPrefix, certificate: &Path) -> Result<NodeId, CommandFailure> {
    if let Some(whole) = node.full_id() {
        return Ok(whole);
    }
    node.resolve(identity_in(certificate).map(|existing| existing.node)).map_err(|failure| {
        failure.advise(format!("Pass all 32 digits. A prefix only works for renewing the certificate in {}.", certificate.display()))
    })
}

fn client(args: &ClientCertArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let names = [format!("{}.crt", args.name), format!("{}.key", args.name)];
    let files = prepare_output(&args.dir, &[&names[0], &names[1]], args.force)?;
    let ca = read_ca(&args.ca_dir)?;
    let issued = issue_client(&ca, &args.cluster, &args.name, wall_now(), args.valid_for).map_err(|error| issue_failure(&error))?;
    write(&issued, &args.dir, &args.name)?;
    let next = format!("Give both files to {}. Listeners that require client certificates identify the client by this name.", args.name);
    print_result(format, &files, json!({"cluster": args.cluster, "name": args.name}), &next)
}

/// Creates the directory and returns the files' paths. Fails if one of them exists, unless `is_forced`.
fn prepare_output(dir: &Path, names: &[&str], is_forced: bool) -> Result<Vec<PathBuf>, CommandFailure> {
    fs::create_dir_all(dir).map_err(|error| CommandFailure::file("create", dir, &error))?;
    let dir = fs::canonicalize(dir).map_err(|error| CommandFailure::file("use", dir, &error))?;
    let files: Vec<PathBuf> = names.iter().map(|name| dir.join(name)).collect();
    match files.iter().find(|file| fs::symlink_metadata(file).is_ok()) {
        Some(file) if !is_forced => Err(CommandFailure::failed(format!("{} already exists", file.display()), "nothing was written")
            .advise("Choose another --dir, or pass --force to overwrite it.")),
        _ => Ok(files),
    }
}

/// Extracts the DER sections of one kind from a PEM file.
type DerSections = fn(&[u8]) -> Result<Vec<Vec<u8>>, PemFault>;

/// Reads the CA and normalizes it to strict PEM, however its files were saved.
pub(super) fn read_ca(dir: &Path) -> Result<CertificatePem, CommandFailure> {
    let read = |name: &str, label: &str, der_of: DerSections| {
        let path = dir.join(name);
        let file = fs::read(&path)
            .map_err(|error| CommandFailure::file("read", &path, &error).advise("Create it first: isochrone certs ca --dir DIR"))?;
        let sections =
            der_of(&file).map_err(|fault| CommandFailure::failed(format!("{} cannot be used", path.display()), fault.to_string()))?;
        Ok::<String, CommandFailure>(sections.iter().map(|der| pem_section(label, der)).collect())
    };
    Ok(CertificatePem {
        certificate: read("ca.crt", "CERTIFICATE", |file| Ok(isochrone_pem::certificates(file)?.iter().map(|der| der.to_vec()).collect()))?,
        key: read("ca.key", "PRIVATE KEY", |file| Ok(vec![isochrone_pem::private_key(file)?.secret_der().to_vec()]))?,
    })
}

/// One section in the strict form of PEM (RFC 7468 section 3).
pub(super) fn pem_section(label: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

fn write(pem: &CertificatePem, dir: &Path, stem: &str) -> Result<(), CommandFailure> {
    pem.write(dir, stem).map_err(|error| CommandFailure::file("write certificates into", dir, &error))
}

pub(super) fn issue_failure(error: &IssueError) -> CommandFailure {
    let exit = if matches!(error, IssueError::Name(_)) { ExitReason::Usage } else { ExitReason::Failed };
    CommandFailure::new(exit, "cannot create the certificate", error.to_string())
}

/// Formats Unix seconds as a date.
pub(super) fn date(seconds: i64) -> String {
    httpdate::fmt_http_date(std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds.unsigned_abs()))
}

fn print_result(format: OutputFormat, files: &[PathBuf], mut members: serde_json::Value, next: &str) -> Result<(), CommandFailure> {
    let names: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
    members["files"] = json!(names);
    let (_, expires_at) = fs::read(&files[0]).ok().and_then(|pem| isochrone_gossip::certs::validity(&pem)).unwrap_or_default();
    let date = date(expires_at);
    members["expires_at"] = json!(expires_at);
    show(format, &members, |_| format!("wrote {}\nThe certificate expires on {date}.\n{next}", names.join(", ")))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::super::args::{CliCommand, CommandLine};
    use super::*;

    fn run(line: &str) -> Result<(), CommandFailure> {
        let CliCommand::Certs(command) = CommandLine::try_parse_from(line.split(' ')).expect("parses").command else { panic!("certs") };
        certs(&command, OutputFormat::Text)
    }

    #[test]
    fn certificates_are_made_once_and_overwritten_only_when_forced() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path().to_str().expect("text");
        let ca = format!("isochrone certs ca --cluster demo --dir {dir}/ca");
        let node = format!("isochrone certs node --cluster demo --ca-dir {dir}/ca --region eu-west --dir {dir}/node");
        assert_eq!(run(&node).expect_err("no CA yet").exit, ExitReason::Absent);
        run(&ca).expect("made");
        let first = fs::read(format!("{dir}/ca/ca.key")).expect("read");
        assert!(run(&ca).expect_err("there already").to_string().contains("--force"));
        assert_eq!(fs::read(format!("{dir}/ca/ca.key")).expect("read"), first);
        run(&node).expect("made");
        run(&format!("{node} --force --node 000102030405060708090a0b0c0d0e0f")).expect("renewed");
        run(&format!("isochrone certs client alice --cluster demo --ca-dir {dir}/ca --dir {dir}")).expect("made");
        run(&format!("{ca} --force")).expect("overwritten");
        assert_ne!(fs::read(format!("{dir}/ca/ca.key")).expect("read"), first);
    }

    #[test]
    fn a_renewal_names_the_node_by_the_first_digits_of_its_id() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path().to_str().expect("text");
        run(&format!("isochrone certs ca --cluster demo --dir {dir}")).expect("made");
        let node = format!("isochrone certs node --cluster demo --ca-dir {dir} --region eu-west --dir {dir}/node --force --node");
        let id = || {
            let chain = isochrone_pem::certificates(&fs::read(format!("{dir}/node/node.crt")).expect("read")).expect("reads");
            PeerIdentity::of_certificate(&chain[0]).expect("a daemon's").node.to_string()
        };
        assert_eq!(run(&format!("{node} 0001")).expect_err("there is none yet").exit, ExitReason::Absent);
        run(&format!("{node} 000102030405060708090a0b0c0d0e0f")).expect("made");
        run(&format!("{node} 0001")).expect("renewed");
        run(node.trim_end_matches(" --node")).expect("renewed under the id that is there");
        assert_eq!(id(), "000102030405060708090a0b0c0d0e0f");
        assert!(run(&format!("{node} 0002")).expect_err("another").to_string().contains("32 digits"));
    }

    #[test]
    fn a_client_name_cannot_escape_the_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path().to_str().expect("text");
        run(&format!("isochrone certs ca --cluster demo --dir {dir}")).expect("made");
        assert_eq!(
            run(&format!("isochrone certs client ../x --cluster demo --ca-dir {dir} --dir {dir}")).expect_err("refused").exit,
            ExitReason::Usage
        );
    }
}
