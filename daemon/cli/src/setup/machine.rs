//! What `init` and `join` have in common: this machine's addresses, its checks, and the files that every daemon needs.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::time::Duration;

use isochrone_config::NodeSettings;
use isochrone_gossip::PeerIdentity;
use isochrone_gossip::certs::CertificatePem;
use isochrone_server::survey::join::ClusterListeners;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::args::MachineArgs;
use super::directory::{ConfigDirectory, Readers, create_dir, file_failure};
use super::endpoint::Endpoint;
use super::interrupted::{InterruptedSetup, SET_ASIDE_PREFIX};
use super::listeners;
use super::service::ServiceAccount;
use crate::args::{AdminAccess, DaemonAccess};
use crate::bearer::BearerSource;
use crate::config::invalid;
use crate::failure::{CommandFailure, ExitReason};

pub(super) const NODE_FILE: &str = "isochrone.toml";
pub(crate) const CLIENT_ENV: &str = "client.env";
pub(super) const ADMIN_TOKEN: &str = "admin-token";
pub(super) const HTTPS_CA: &str = "https-ca.crt";
/// As in `deploy/systemd/isochrone-backup.service`.
const BACKUP_ACCESS: &str = "backup-access.env";
/// What either command writes. `join` refuses the files of `init` too, because they would be another cluster's.
const FILES: &[&str] = &[
    NODE_FILE,
    "ca.crt",
    "node.crt",
    "node.key",
    HTTPS_CA,
    "https.crt",
    "https.key",
    CLIENT_ENV,
    BACKUP_ACCESS,
    "ca.key",
    "seal.key",
    ADMIN_TOKEN,
];
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const PORT_POLL: Duration = Duration::from_millis(100);
const PORT_POLLS: u32 = 100;

/// A machine on which a daemon can be set up.
pub(super) struct Machine<'a> {
    pub(super) args: &'a MachineArgs,
    pub(super) directory: ConfigDirectory,
    /// Absolute. It was empty when the command began.
    pub(super) data_dir: PathBuf,
    pub(super) account: Option<ServiceAccount>,
    pub(super) listen: IpAddr,
    pub(super) listeners: ClusterListeners,
    /// The hash of an admin token that only this daemon accepts.
    local_token_hash: Option<String>,
    advertise: Endpoint,
}

impl<'a> Machine<'a> {
    /// Checks the directories and ports, so that these faults show before the cluster is contacted. `server` chooses the default interface.
    pub(super) fn prepare(args: &'a MachineArgs, server: Option<&str>) -> Result<Self, CommandFailure> {
        let account = ServiceAccount::for_dir(&args.dir);
        let known_host = args.advertise.clone().or_else(|| server?.parse().ok());
        let is_ipv6 = known_host.is_some_and(|host| host.is_ipv6_only());
        let listen = args.listen.unwrap_or(if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() });
        if let Some(interrupted) = InterruptedSetup::find(&args.dir)? {
            // Its daemon may still be stopping. If it goes on running, the machine is in use.
            for _ in 0..PORT_POLLS {
                if check_ports(listen, args).is_err() {
                    std::thread::sleep(PORT_POLL);
                }
            }
            check_ports(listen, args)?;
            interrupted.set_aside(FILES)?;
        }
        let mut directory = ConfigDirectory::open(&args.dir, FILES, account)?;
        let data_dir = empty_data_dir(&args.data_dir, account)?;
        if directory.path().starts_with(&data_dir) {
            return Err(CommandFailure::new(ExitReason::Usage, "--dir is inside --data-dir", "the daemon must not be able to change it"));
        }
        check_ports(listen, args)?;
        directory.begin(&data_dir)?;
        let advertise = args.advertise.clone().or_else(|| default_advertise(listen, args.peer_port, server)).ok_or_else(|| {
            CommandFailure::failed("cannot find this machine's address", "it has no route to other machines")
                .advise("Pass --advertise HOST.")
        })?;
        Ok(Self { args, directory, data_dir, account, listen, listeners: ClusterListeners::default(), local_token_hash: None, advertise })
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(super) fn peer_address(&self) -> String {
        self.advertise.or_port(self.args.peer_port)
    }

    /// Where other machines reach the admin API.
    pub(super) fn admin_endpoint(&self) -> Endpoint {
        Endpoint { port: Some(self.args.admin_port), ..self.advertise.clone() }
    }

    /// How a command on this machine reaches the admin API.
    pub(super) fn admin_access(&self, bearer: BearerSource) -> AdminAccess {
        let access = DaemonAccess { bearer, ca_file: Some(self.file(HTTPS_CA)), timeout: REQUEST_TIMEOUT };
        AdminAccess { admin_url: self.local_url(self.args.admin_port), access }
    }

    /// Writes the certificates and the node file.
    pub(super) fn write_files(
        &mut self,
        identity: &PeerIdentity,
        own: &CertificatePem,
        ca: &str,
        https_ca: &str,
        https: &CertificatePem,
        seeds: &[String],
    ) -> Result<(), CommandFailure> {
        let node_file = self.node_file(identity, seeds);
        NodeSettings::parse(&node_file, &self.file(NODE_FILE), std::iter::empty(), &[]).map_err(|problems| invalid(&problems))?;
        let files: [(&str, &str, Readers); 7] = [
            ("ca.crt", ca, Readers::Everyone),
            ("node.crt", &own.certificate, Readers::Everyone),
            ("node.key", &own.key, Readers::Daemon),
            (HTTPS_CA, https_ca, Readers::Everyone),
            ("https.crt", &https.certificate, Readers::Everyone),
            ("https.key", &https.key, Readers::Daemon),
            (NODE_FILE, &node_file, Readers::Daemon),
        ];
        files.into_iter().try_for_each(|(name, text, readers)| self.directory.write(name, text, readers))
    }

    /// The names in this machine's HTTPS certificate.
    pub(super) fn https_names(&self) -> Vec<String> {
        let mut names = vec![self.advertise.host.clone(), self.local_ip().to_string(), "localhost".to_owned()];
        names.extend(self.args.host.clone());
        names.sort();
        names.dedup();
        names
    }

    /// Gives root an admin token that the node file lists, so it needs none from another machine. Call it before [`Self::write_files`].
    pub(super) fn write_local_token(&mut self) -> Result<(), CommandFailure> {
        let token = format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>());
        self.local_token_hash = Some(Sha256::digest(&token).iter().map(|byte| format!("{byte:02x}")).collect());
        self.directory.write(ADMIN_TOKEN, &format!("{token}\n"), Readers::Owner)
    }

    /// `peer.join` is never empty and `peer.found` is not set, so this file cannot bootstrap a cluster (M14).
    fn node_file(&self, identity: &PeerIdentity, seeds: &[String]) -> String {
        let listen = |port| SocketAddr::new(self.listen, port);
        let zone = self.args.zone.as_ref().map(|zone| format!("zone = \"{zone}\"\n")).unwrap_or_default();
        let tls = "tls.cert = \"https.crt\"\ntls.key = \"https.key\"";
        let rights = r#"[{ namespace = "*", allow = ["read", "write", "admin"] }]"#;
        let token = self
            .local_token_hash
            .as_ref()
            .map(|hash| format!("\n# The file {ADMIN_TOKEN}.\n[[auth.token]]\nname = \"root\"\nsha256 = \"{hash}\"\nrights = {rights}\n"));
        // A JSON string, or array of strings, is valid TOML.
        format!(
            "# Node {node}. `isochrone config show --config FILE` lists all settings.\n\n\
             [node]\ncluster = \"{cluster}\"\nregion = \"{region}\"\n{zone}data_dir = {data_dir}\n\n\
             [peer]\nlisten = \"{peer}\"\nadvertise = \"{advertise}\"\n\
             # Do not empty this list: after losing its disk, the daemon would bootstrap a second cluster.\njoin = {seeds}\n\
             ca = \"ca.crt\"\n# Once the cluster has renewed this certificate, the daemon uses renewed.pem in its data directory.\n\
             cert = \"node.crt\"\nkey = \"node.key\"\n\n\
             [http]\nlisten = \"{http}\"\n{tls}\n\n[admin]\nlisten = \"{admin}\"\n{tls}\n\n[survey]\npublic_url = \"https://{public}\"\n\n\
             [auth]\nmode = \"tokens\"\n{token}{listeners}",
            node = identity.node,
            cluster = identity.cluster,
            region = identity.region,
            data_dir = json!(self.data_dir.to_string_lossy()),
            peer = listen(self.args.peer_port),
            advertise = self.peer_address(),
            seeds = json!(seeds),
            http = listen(self.args.http_port),
            admin = listen(self.args.admin_port),
            public = Endpoint { port: None, ..self.advertise.clone() }.or_port(self.args.http_port),
            token = token.unwrap_or_default(),
            listeners = listeners::tables(&self.listeners),
        )
    }

    /// Writes the environment files, keeps all files, and returns their paths.
    pub(super) fn commit(&mut self) -> Result<Vec<String>, CommandFailure> {
        let token_file = self.file(ADMIN_TOKEN);
        let token = fs::read_to_string(&token_file).map_err(|error| file_failure("read", &token_file, &error))?;
        let url = variable("URL", &self.local_url(self.args.http_port));
        let admin_url = variable("ADMIN_URL", &self.local_url(self.args.admin_port));
        let ca_file = variable("CA_FILE", &self.file(HTTPS_CA).to_string_lossy());
        let token_file = variable("TOKEN_FILE", &token_file.to_string_lossy());
        self.directory.write(
            CLIENT_ENV,
            &format!("export {url}export {admin_url}export {ca_file}export {token_file}"),
            Readers::Everyone,
        )?;
        // The backup runs as the service's user, which may not read the token's file.
        self.directory.write(BACKUP_ACCESS, &[admin_url, ca_file, variable("TOKEN", token.trim())].concat(), Readers::Owner)?;
        Ok(self.directory.commit()?.iter().map(|path| path.display().to_string()).collect())
    }

    fn local_ip(&self) -> IpAddr {
        match self.listen {
            IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        }
    }

    fn local_url(&self, port: u16) -> String {
        format!("https://{}", SocketAddr::new(self.local_ip(), port))
    }
}

fn variable(name: &str, value: &str) -> String {
    format!("ISOCHRONE_{name}={}\n", shell_word(value))
}

/// Quotes text for a POSIX shell, if it needs that.
pub(super) fn shell_word(text: &str) -> String {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/.:-_".contains(&byte));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// The entries of a data directory, except the one that a new file system comes with, and what interrupted set-ups have left.
pub(super) fn data_entries(path: &Path) -> std::io::Result<Vec<PathBuf>> {
    let is_data = |name: &str| name != "lost+found" && !name.starts_with(SET_ASIDE_PREFIX);
    Ok(fs::read_dir(path)?.flatten().filter(|entry| is_data(&entry.file_name().to_string_lossy())).map(|entry| entry.path()).collect())
}

fn empty_data_dir(path: &Path, account: Option<ServiceAccount>) -> Result<PathBuf, CommandFailure> {
    let path = create_dir(path, 0o700, None, None)?;
    if !data_entries(&path).map_err(|error| file_failure("read", &path, &error))?.is_empty() {
        return Err(CommandFailure::failed(format!("the data directory {} is not empty", path.display()), "nothing was changed")
            .advise("A new member starts without data. Move its contents away, or pass another --data-dir."));
    }
    if let Some(ServiceAccount { uid, gid }) = account {
        chown(&path, Some(uid), Some(gid)).map_err(|error| file_failure("change the owner of", &path, &error))?;
    }
    Ok(path)
}

fn check_ports(listen: IpAddr, args: &MachineArgs) -> Result<(), CommandFailure> {
    let in_use = |flag: &'static str, port: u16| {
        move |error: std::io::Error| {
            CommandFailure::failed(format!("cannot listen on {}", SocketAddr::new(listen, port)), error.to_string())
                .advise(format!("Stop the program that uses the port, or change {flag} or --listen."))
        }
    };
    // All stay bound until the end, so that a port which is given twice fails too.
    let _sockets = (
        UdpSocket::bind((listen, args.peer_port)).map_err(in_use("--peer-port", args.peer_port))?,
        TcpListener::bind((listen, args.http_port)).map_err(in_use("--http-port", args.http_port))?,
        UdpSocket::bind((listen, args.http_port)).map_err(in_use("--http-port", args.http_port))?,
        TcpListener::bind((listen, args.admin_port)).map_err(in_use("--admin-port", args.admin_port))?,
    );
    Ok(())
}

fn default_advertise(listen: IpAddr, port: u16, server: Option<&str>) -> Option<Endpoint> {
    if !listen.is_unspecified() {
        return Some(Endpoint { host: listen.to_string(), port: None });
    }
    isochrone_server::process::interface_address(SocketAddr::new(listen, port), server.map(str::to_owned).as_slice())?.parse().ok()
}
