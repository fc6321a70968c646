//! `isochrone certs`: files that only their owner can read, nothing overwritten unasked, and what to do next.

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
use super::node_digits::NodeDigits;
use super::output::show;
use super::wall_now;

/// What authorities of earlier releases cannot be used for.
const ED25519_AUTHORITY: &str = "Browsers and Apple's clients refuse this certificate: its authority signs with Ed25519, which they don't know. Make another authority for them \
    (`isochrone certs ca --dir DIR`); `peer.ca` may hold the certificates of both while the daemons change over.";

/// `isochrone certs`.
///
/// # Errors
/// When a file is in the way, or cannot be read, written or understood. Nothing is half written.
pub(crate) fn certs(command: &CertsCommand, format: OutputFormat) -> Result<(), CommandFailure> {
    match command {
        CertsCommand::Ca(args) => ca(args, format),
        CertsCommand::Node(args) => node(args, format),
        CertsCommand::Client(args) => client(args, format),
        CertsCommand::Renewal(command) => super::wait(super::renewal::run(command, format)),
    }
}

fn ca(args: &CaArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let files = make_way(&args.dir, &["ca.crt", "ca.key"], args.force)?;
    let ca = create_ca_for_clients(&args.cluster, wall_now(), args.valid_for).map_err(|error| not_made(&error))?;
    write(&ca, &args.dir, "ca")?;
    let next = format!(
        "Keep ca.key off the machines that daemons run on. Next, for each daemon:\n  \
         isochrone certs node --ca-dir {dir} --cluster {cluster} --region REGION --dir DIR",
        dir = args.dir.display(),
        cluster = args.cluster,
    );
    tell(format, &files, json!({"cluster": args.cluster}), &next)
}

fn node(args: &NodeCertArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let files = make_way(&args.dir, &["node.crt", "node.key", "ca.crt"], args.force)?;
    let ca = read_ca(&args.ca_dir)?;
    let held = identity_in(&files[0]).filter(|held| held.cluster == args.cluster && held.region == args.region);
    let node = args
        .node
        .as_ref()
        .map_or_else(|| Ok(held.map_or_else(|| NodeId(rand::rng().random()), |held| held.node)), |node| renewed(node, &files[0]))?;
    let identity = PeerIdentity { cluster: args.cluster.clone(), region: args.region.clone(), node };
    let issued = issue_node(&ca, &identity, &args.host, wall_now(), args.valid_for).map_err(|error| not_made(&error))?;
    write(&issued, &args.dir, "node")?;
    let bundle = args.dir.join("ca.crt");
    fs::write(&bundle, &ca.certificate).map_err(|error| CommandFailure::file("write", &bundle, &error))?;
    let mut next = format!(
        "The daemon is {node}. Its node file says:\n  [node]\n  cluster = \"{}\"\n  region = \"{}\"\n  [peer]\n  ca = {:?}\n  cert = {:?}\n  key = {:?}\n\
         Renew it before it ends with the same command and --force: the id stays, and the daemon takes up the new files by itself.\n\
         Or let the cluster renew it: isochrone certs delegate",
        args.cluster, args.region, files[2], files[0], files[1],
    );
    let mut members = json!({"cluster": args.cluster, "region": args.region, "node": node.to_string()});
    if !args.host.is_empty() && !ca.is_for_every_client() {
        next.push_str(&format!("\n{ED25519_AUTHORITY}"));
        members["notes"] = json!([ED25519_AUTHORITY]);
    }
    tell(format, &files, members, &next)
}

fn identity_in(certificate: &Path) -> Option<PeerIdentity> {
    PeerIdentity::of_certificate(isochrone_pem::certificates(&fs::read(certificate).ok()?).ok()?.first()?).ok()
}

/// The node of the certificate that is renewed may be named by the first digits of its id.
fn renewed(node: &NodeDigits, certificate: &Path) -> Result<NodeId, CommandFailure> {
    if let Some(whole) = node.whole() {
        return Ok(whole);
    }
    node.among(identity_in(certificate).map(|held| held.node)).map_err(|failure| {
        failure.advise(format!("Give all 32 digits: fewer are enough only to renew the certificate that is in {}.", certificate.display()))
    })
}

fn client(args: &ClientCertArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let names = [format!("{}.crt", args.name), format!("{}.key", args.name)];
    let files = make_way(&args.dir, &[&names[0], &names[1]], args.force)?;
    let ca = read_ca(&args.ca_dir)?;
    let issued = issue_client(&ca, &args.cluster, &args.name, wall_now(), args.valid_for).map_err(|error| not_made(&error))?;
    write(&issued, &args.dir, &args.name)?;
    let next = format!("Give both files to {}; listeners that ask for client certificates know the name by it.", args.name);
    tell(format, &files, json!({"cluster": args.cluster, "name": args.name}), &next)
}

/// Makes the directory, and sees that none of the files is there, unless they may be overwritten.
fn make_way(dir: &Path, names: &[&str], is_forced: bool) -> Result<Vec<PathBuf>, CommandFailure> {
    fs::create_dir_all(dir).map_err(|error| CommandFailure::file("make", dir, &error))?;
    let dir = fs::canonicalize(dir).map_err(|error| CommandFailure::file("use", dir, &error))?;
    let files: Vec<PathBuf> = names.iter().map(|name| dir.join(name)).collect();
    match files.iter().find(|file| fs::symlink_metadata(file).is_ok()) {
        Some(file) if !is_forced => Err(CommandFailure::failed(format!("{} is there already", file.display()), "nothing was written")
            .advise("Give another --dir, or --force to overwrite it.")),
        _ => Ok(files),
    }
}

/// Finds what is wanted of a PEM file.
type DerSections = fn(&[u8]) -> Result<Vec<Vec<u8>>, PemFault>;

/// The authority in the strict form of PEM, however its files were saved.
pub(super) fn read_ca(dir: &Path) -> Result<CertificatePem, CommandFailure> {
    let read = |name: &str, label: &str, der_of: DerSections| {
        let path = dir.join(name);
        let file = fs::read(&path)
            .map_err(|error| CommandFailure::file("read", &path, &error).advise("Make it first: isochrone certs ca --dir DIR"))?;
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

pub(super) fn not_made(error: &IssueError) -> CommandFailure {
    let exit = if matches!(error, IssueError::Name(_)) { ExitReason::Usage } else { ExitReason::Failed };
    CommandFailure::new(exit, "the certificate was not made", error.to_string())
}

/// Seconds since 1970, for a person.
pub(super) fn date(seconds: i64) -> String {
    httpdate::fmt_http_date(std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds.unsigned_abs()))
}

fn tell(format: OutputFormat, files: &[PathBuf], mut members: serde_json::Value, next: &str) -> Result<(), CommandFailure> {
    let names: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
    members["files"] = json!(names);
    let (_, ends) = fs::read(&files[0]).ok().and_then(|pem| isochrone_gossip::certs::validity(&pem)).unwrap_or_default();
    let date = date(ends);
    members["expires_at"] = json!(ends);
    show(format, &members, |_| format!("wrote {}\nThe certificate ends on {date}.\n{next}", names.join(", ")))?;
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
    fn a_clients_name_cannot_lead_out_of_the_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path().to_str().expect("text");
        run(&format!("isochrone certs ca --cluster demo --dir {dir}")).expect("made");
        assert_eq!(
            run(&format!("isochrone certs client ../x --cluster demo --ca-dir {dir} --dir {dir}")).expect_err("refused").exit,
            ExitReason::Usage
        );
    }
}
