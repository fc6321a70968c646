//! Checks `deploy/`, the README and `.ci/run`, as far as that is possible without a container engine.
//!
//! ```text
//! systemd/    unit ──> systemd-analyze verify, security        container/  Containerfile ──> instructions, sources, versions
//! compose/    YAML ──> services, volumes, ports; each daemon's file and environment ──> NodeSettings
//! helm/, terraform/       golden renders ──> NodeSettings; `deploy/check` compares them with what the tools render
//! prometheus/, grafana/   metrics ──> the sources that record them
//! README.md   the two commands, which .ci/run extracts and runs; its links and the manual's
//! ```

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use isochrone_config::NodeSettings;
use serde_json::{Map, Value};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the package lies in the workspace").to_owned()
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Lists the files with `extension` under `folder`, recursively, skipping test directories.
fn files_under(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("an entry").path());
    let wanted = paths.filter(|path| !path.ends_with("tests"));
    let files = wanted.flat_map(|path| if path.is_dir() { files_under(&path, extension) } else { vec![path] });
    files.filter(|file| file.extension().is_some_and(|found| found == extension)).collect()
}

// --- systemd ---------------------------------------------------------------------------------------------------------

const UNIT: &str = "deploy/systemd/isochrone.service";
/// The first systemd release that can analyze a unit file that is not installed.
const SYSTEMD_OFFLINE: u32 = 250;
/// The highest allowed exposure score, in tenths. A service without any sandboxing scores 10.0.
const EXPOSURE_MAX: &str = "20";

/// The values of a key of a unit file.
fn unit_values<'a>(unit: &'a str, key: &str) -> Vec<&'a str> {
    unit.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix('=')).collect()
}

/// Runs `systemd-analyze` on a copy of the unit whose programs exist here. Returns `None` if it is missing or too old.
fn analyze(unit: &str, arguments: &[&str]) -> Option<(bool, String)> {
    let version = Command::new("systemd-analyze").arg("--version").output().ok()?;
    let version: u32 = String::from_utf8_lossy(&version.stdout).split_whitespace().nth(1)?.parse().ok()?;
    if version < SYSTEMD_OFFLINE {
        return None;
    }
    let dir = tempfile::tempdir().expect("a directory");
    let copy = dir.path().join("isochrone.service");
    let here = unit.replace("/usr/bin/isochrone", "/bin/sh").replace("/bin/kill", "/bin/sh");
    fs::write(&copy, here).expect("written");
    let output = Command::new("systemd-analyze").args(arguments).arg(&copy).output().expect("it has just run");
    let text = [output.stdout, output.stderr].concat();
    Some((output.status.success(), String::from_utf8_lossy(&text).into_owned()))
}

#[test]
fn systemd_accepts_the_unit_and_rates_it_as_hardened() {
    let unit = read(UNIT);
    let security = ["security", "--offline=true", "--no-pager", "--threshold", EXPOSURE_MAX];
    let (Some((is_valid, told)), Some((is_shut, exposure))) = (analyze(&unit, &["verify"]), analyze(&unit, &security)) else {
        eprintln!("skipped: systemd-analyze {SYSTEMD_OFFLINE} or later is not installed");
        return;
    };
    assert!(is_valid && !told.contains("isochrone.service"), "{told}");
    assert!(is_shut, "{exposure}");

    let planted = unit.replace("Type=notify", "Type=notfy");
    let (is_valid, told) = analyze(&planted, &["verify"]).expect("it has just run");
    assert!(!is_valid || told.contains("isochrone.service"), "a misspelled type passes");
    let open: String = unit
        .lines()
        .filter(|line| !line.starts_with("Protect") && !line.starts_with("Private"))
        .fold(String::new(), |all, line| all + line + "\n");
    assert!(!analyze(&open, &security).expect("it has just run").0, "an open unit passes");
}

#[test]
fn the_unit_matches_the_daemons_behaviour() {
    let unit = read(UNIT);
    let expected = [
        ("Type", "notify"),
        ("ExecStart", "/usr/bin/isochrone serve --supervise --config /etc/isochrone/isochrone.toml"),
        ("RestartKillSignal", "SIGQUIT"),
        ("KillMode", "mixed"),
        ("NonBlocking", "yes"),
        ("WatchdogSec", "30s"),
        ("Restart", "on-failure"),
        ("User", "isochrone"),
        ("StateDirectory", "isochrone"),
    ];
    for (key, value) in expected {
        assert_eq!(unit_values(&unit, key), [value], "{key}");
    }
    let default = |key: &str| {
        let flags = [("node.region".to_owned(), "us-east".to_owned())];
        NodeSettings::load(None, std::iter::empty(), &flags).expect("the defaults").provenance.value(key).unwrap_or_default()
    };
    assert_eq!(default("node.data_dir"), "\"/var/lib/isochrone\"", "as StateDirectory says");
    assert_eq!(default("http.drain_timeout"), "\"30s\"", "shorter than TimeoutStopSec");
    assert!(read("deploy/systemd/isochrone.sysusers").lines().any(|line| line.starts_with("u isochrone ")));
    assert!(read("deploy/systemd/isochrone.tmpfiles").lines().any(|line| line.starts_with("d /etc/isochrone 0750 root isochrone")));
}

/// The directories that the example node file suggests for the disk tier and the access log.
fn example_directories() -> Vec<String> {
    let example = read("config/isochrone.example.toml");
    let value = |key: &str| example.lines().find_map(|line| line.strip_prefix(key)?.strip_suffix('"')).expect("an example");
    vec![value("#disk_dir = \"").to_owned(), value("#file = \"").rsplit_once('/').expect("a directory").0.to_owned()]
}

#[test]
fn the_examples_directories_are_writable_in_the_unit_the_image_and_the_chart() {
    let unit = read(UNIT);
    let bases = [("CacheDirectory", "/var/cache"), ("LogsDirectory", "/var/log")];
    let writable = bases.map(|(key, base)| format!("{base}/{}", unit_values(&unit, key).concat()));
    for directory in example_directories() {
        assert!(writable.contains(&directory), "{directory} is read-only under ProtectSystem=strict");
        assert!(read("deploy/container/lay-out").contains(&format!("\"$image{directory}\"")), "{directory} is not in the image");
        assert!(read("deploy/helm/golden/edge.yaml").contains(&format!("mountPath: {directory}}}")), "{directory} is not mounted");
    }
}

#[test]
fn the_socket_unit_and_the_chart_open_http_https_and_http3() {
    let unit = read("deploy/systemd/isochrone.socket");
    assert_eq!(unit_values(&unit, "ListenStream"), ["0.0.0.0:443", "0.0.0.0:80", "[::]:443", "[::]:80"]);
    assert_eq!(unit_values(&unit, "ListenDatagram"), ["0.0.0.0:443", "[::]:443"]);
    let render = read("deploy/helm/golden/edge.yaml");
    for expected in ["port: 80}", "port: 443}", "port: 443, protocol: UDP}", "--set=proxy.plain_listen=0.0.0.0:80"] {
        assert!(render.contains(expected), "{expected}");
    }
}

// --- container -------------------------------------------------------------------------------------------------------

const INSTRUCTIONS: &[&str] =
    &["ARG", "CMD", "COPY", "ENTRYPOINT", "ENV", "EXPOSE", "FROM", "LABEL", "RUN", "STOPSIGNAL", "USER", "VOLUME", "WORKDIR"];

/// Parses a Containerfile into instructions and their arguments. Joins continued lines and drops comments.
fn instructions(text: &str) -> Vec<(String, String)> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#') && !line.trim().is_empty());
    let joined = lines.map(|line| line.strip_suffix('\\').map_or_else(|| format!("{line}\n"), ToOwned::to_owned)).collect::<String>();
    joined.lines().filter_map(|line| line.split_once(' ')).map(|(name, rest)| (name.to_owned(), rest.trim().to_owned())).collect()
}

/// Returns the errors in a Containerfile. `exists` reports whether a source path exists.
fn containerfile_errors(text: &str, exists: &dyn Fn(&str) -> bool) -> Vec<String> {
    let (mut errors, mut stages, mut user) = (Vec::new(), BTreeSet::new(), String::new());
    let all = instructions(text);
    for (name, rest) in &all {
        let words: Vec<&str> = rest.split_whitespace().collect();
        match name.as_str() {
            "FROM" => {
                stages.extend(words.iter().skip_while(|word| **word != "AS").nth(1).map(ToString::to_string));
                user = "root".to_owned();
                let image = words.first().copied().unwrap_or_default();
                let is_pinned = image == "scratch" || (image.contains(':') && !image.ends_with(":latest"));
                errors.extend((!is_pinned).then(|| format!("{image} is not pinned")));
            }
            "COPY" => errors.extend(copy_errors(&words, &stages, exists)),
            "USER" => rest.clone_into(&mut user),
            "CMD" | "ENTRYPOINT" if serde_json::from_str::<Vec<String>>(rest).is_err() => {
                errors.push(format!("{name} is not a list: {rest}"))
            }
            "RUN" if rest.contains("cargo ") && !rest.contains("--locked") => errors.push("cargo without --locked".to_owned()),
            known if INSTRUCTIONS.contains(&known) => {}
            other => errors.push(format!("{other} is no instruction")),
        }
    }
    errors.extend((all.first().is_none_or(|(name, _)| name != "FROM")).then(|| "it begins without FROM".to_owned()));
    errors.extend((["", "root"].contains(&user.as_str()) || user.starts_with('0')).then(|| "it runs as root".to_owned()));
    errors
}

fn copy_errors(words: &[&str], stages: &BTreeSet<String>, exists: &dyn Fn(&str) -> bool) -> Vec<String> {
    if let Some(stage) = words.iter().find_map(|word| word.strip_prefix("--from=")) {
        return (!stages.contains(stage)).then(|| format!("no stage {stage}")).into_iter().collect();
    }
    let sources = words.split_last().map_or(&[][..], |(_, sources)| sources);
    sources.iter().filter(|source| !exists(source)).map(|source| format!("{source} does not exist")).collect()
}

#[test]
fn the_containerfile_matches_the_repository() {
    let text = read("deploy/container/Containerfile");
    assert_eq!(containerfile_errors(&text, &|source| root().join(source).exists()), Vec::<String>::new());

    let manifest: toml::Table = read("Cargo.toml").parse().expect("TOML");
    let rust = manifest["workspace"]["package"]["rust-version"].as_str().expect("a version");
    assert!(text.contains(&format!("/rust:{rust}-slim-")), "another Rust than rust-version = {rust}");
    let members = manifest["workspace"]["members"].as_array().expect("members");
    for member in members.iter().filter_map(toml::Value::as_str) {
        let top = member.split('/').next().unwrap_or_default();
        assert!(
            instructions(&text).iter().any(|(name, rest)| name == "COPY" && rest.starts_with(&format!("{top} "))),
            "{member} is missing"
        );
    }
}

#[test]
fn an_invalid_containerfile_is_detected() {
    let good = "# a comment\nFROM a:1 AS build\nCOPY here there\nRUN cargo build \\\n    --locked\nFROM b:2\nCOPY --from=build /x /x\nUSER 1:1\nCMD [\"x\"]\n";
    let errors = |text: &str| containerfile_errors(text, &|source| source == "here");
    assert_eq!(errors(good), Vec::<String>::new());
    let planted = [
        ("FROM b:2", "FROM b"),
        ("COPY here", "COPY gone"),
        ("--from=build", "--from=bulid"),
        ("    --locked", "    --release"),
        ("USER 1:1", "USER root"),
        ("USER 1:1\n", ""),
        ("CMD [\"x\"]", "CMD ['x']"),
        ("RUN", "RNU"),
    ];
    for (from, to) in planted {
        assert_eq!(errors(&good.replacen(from, to, 1)).len(), 1, "{from} -> {to}");
    }
}

// --- Compose ---------------------------------------------------------------------------------------------------------

/// A line of YAML without its comment: indent, text, number.
type Line<'a> = (usize, &'a str, usize);

/// Parses the subset of YAML that compose.yaml uses: block maps and lists, JSON-style lists, one-line scalars, and map anchors and
/// merges. Everything else is an error.
fn yaml(text: &str) -> Result<Value, String> {
    let numbered = text.lines().enumerate().map(|(index, line)| (index + 1, line.split(" #").next().unwrap_or_default().trim_end()));
    let lines: Vec<Line<'_>> = numbered
        .filter(|(_, line)| !line.is_empty() && !line.trim_start().starts_with('#'))
        .map(|(number, line)| (line.len() - line.trim_start().len(), line.trim_start(), number))
        .collect();
    let mut reader = Reader { lines, at: 0, anchors: Map::new() };
    let value = reader.block(0)?;
    reader.lines.get(reader.at).map_or(Ok(value), |(_, text, number)| Err(format!("line {number}: {text}: wrong indent")))
}

struct Reader<'a> {
    lines: Vec<Line<'a>>,
    at: usize,
    anchors: Map<String, Value>,
}

impl<'a> Reader<'a> {
    /// The next line, if it has this indent.
    fn line(&self, indent: usize) -> Option<(&'a str, usize)> {
        self.lines.get(self.at).filter(|line| line.0 == indent).map(|line| (line.1, line.2))
    }

    fn block(&mut self, indent: usize) -> Result<Value, String> {
        if self.line(indent).is_some_and(|(text, _)| text.starts_with("- ")) { self.list(indent) } else { self.map(indent) }
    }

    fn list(&mut self, indent: usize) -> Result<Value, String> {
        let mut items = Vec::new();
        while let Some((text, number)) = self.line(indent) {
            let item = text.strip_prefix("- ").ok_or_else(|| format!("line {number}: a list goes on with '- '"))?;
            items.push(scalar(item, number)?);
            self.at += 1;
        }
        Ok(Value::Array(items))
    }

    fn map(&mut self, indent: usize) -> Result<Value, String> {
        let (mut map, mut merged) = (Map::new(), Map::new());
        while let Some((text, number)) = self.line(indent) {
            let (key, rest) = text.split_once(':').ok_or_else(|| format!("line {number}: {text}: neither key nor value"))?;
            self.at += 1;
            if key == "<<" {
                let anchor = self.anchors.get(rest.trim().trim_start_matches('*')).and_then(Value::as_object);
                merged.extend(anchor.ok_or_else(|| format!("line {number}: no such anchor"))?.clone());
                continue;
            }
            let value = self.value(rest, indent, number)?;
            if map.insert(key.to_owned(), value).is_some() {
                return Err(format!("line {number}: {key} stands there twice"));
            }
        }
        merged.extend(map); // the map's own keys override merged ones
        Ok(Value::Object(merged))
    }

    fn value(&mut self, rest: &str, indent: usize, number: usize) -> Result<Value, String> {
        let (anchor, text) = match rest.trim().strip_prefix('&') {
            Some(anchor) => (Some(anchor), ""),
            None => (None, rest.strip_prefix(' ').unwrap_or(rest)),
        };
        let deeper = self.lines.get(self.at).map(|line| line.0).filter(|deeper| *deeper > indent);
        let value = match deeper {
            Some(deeper) if text.is_empty() => self.block(deeper)?,
            _ => scalar(text, number)?,
        };
        if let Some(anchor) = anchor {
            self.anchors.insert(anchor.to_owned(), value.clone());
        }
        Ok(value)
    }
}

fn scalar(text: &str, number: usize) -> Result<Value, String> {
    match text.chars().next() {
        None => Ok(Value::Null),
        Some('"' | '[') => serde_json::from_str(text).map_err(|error| format!("line {number}: {text}: {error}")),
        Some('\'' | '{' | '|' | '>' | '*' | '&' | '!' | '%' | '@' | '\t') => {
            Err(format!("line {number}: {text}: not in the part that is read"))
        }
        Some(_) if text.contains(": ") => Err(format!("line {number}: {text}: a map inside a scalar")),
        Some(_) => Ok(serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.to_owned()))),
    }
}

const COMPOSE: &str = "deploy/compose/compose.yaml";

fn compose() -> Value {
    yaml(&read(COMPOSE)).unwrap_or_else(|error| panic!("{COMPOSE}: {error}"))
}

fn texts(value: &Value) -> Vec<&str> {
    value.as_array().map(|list| list.iter().filter_map(Value::as_str).collect()).unwrap_or_default()
}

fn services(compose: &Value) -> Vec<(&str, &Value)> {
    compose["services"].as_object().expect("services").iter().map(|(name, service)| (name.as_str(), service)).collect()
}

/// The services that are daemons.
fn daemons(compose: &Value) -> Vec<(&str, &Value)> {
    services(compose).into_iter().filter(|(name, _)| *name != "certs").collect()
}

#[test]
fn compose_starts_three_regions_that_only_this_machine_can_reach() {
    let compose = compose();
    let names: Vec<&str> = daemons(&compose).iter().map(|(name, _)| *name).collect();
    assert_eq!(names.iter().collect::<BTreeSet<_>>(), BTreeSet::from([&"ap-northeast", &"eu-west", &"us-east"]));
    let mut ports = BTreeSet::new();
    for (name, daemon) in daemons(&compose) {
        assert_eq!(daemon["build"]["dockerfile"], compose["services"]["certs"]["build"]["dockerfile"], "{name}");
        assert_eq!(daemon["environment"]["ISOCHRONE__NODE__REGION"], name);
        assert_eq!(daemon["depends_on"]["certs"]["condition"], "service_completed_successfully", "{name}");
        assert_eq!(texts(&daemon["healthcheck"]["test"])[..3], ["CMD", "isochrone", "status"], "{name}");
        for port in texts(&daemon["ports"]) {
            let (host, inside) = port.strip_prefix("127.0.0.1:").and_then(|port| port.split_once(':')).expect("bound to loopback");
            assert!(ports.insert(host.to_owned()), "{port} twice");
            assert!(["8080", "9090"].contains(&inside), "{port}");
        }
    }
    assert_eq!(texts(&compose["services"]["certs"]["command"])[1..].iter().collect::<BTreeSet<_>>(), names.iter().collect());
}

#[test]
fn compose_mounts_and_build_paths_exist() {
    let compose = compose();
    let folder = root().join("deploy/compose");
    let declared = compose["volumes"].as_object().expect("volumes");
    let mut used = BTreeSet::new();
    for (name, service) in services(&compose) {
        for volume in texts(&service["volumes"]) {
            let source = volume.split(':').next().expect("a source");
            let is_file = source.starts_with("./") && folder.join(source).is_file();
            assert!(is_file || declared.contains_key(source), "{name}: {source}");
            used.insert(source);
        }
    }
    assert!(declared.keys().all(|volume| used.contains(volume.as_str())), "a volume that nobody uses");
    let build = &compose["services"]["certs"]["build"];
    let context = folder.join(build["context"].as_str().expect("a context")).canonicalize().expect("it exists");
    assert_eq!(context, root().canonicalize().expect("it exists"));
    assert!(context.join(build["dockerfile"].as_str().expect("a file")).is_file());
}

#[test]
fn every_compose_daemon_has_valid_settings() {
    let compose = compose();
    let text = read("deploy/compose/isochrone.toml");
    for (name, daemon) in daemons(&compose) {
        let environment = daemon["environment"].as_object().expect("an environment");
        let environment = environment.iter().map(|(key, value)| (key.clone(), value.as_str().expect("text").to_owned()));
        let loaded = NodeSettings::parse(&text, Path::new("/etc/isochrone/isochrone.toml"), environment, &[]);
        let settings = loaded.unwrap_or_else(|problems| panic!("{name}: {problems}")).settings;
        assert_eq!(settings.peer.advertise.as_deref(), Some(format!("{name}:7946").as_str()));
        let published = texts(&daemon["ports"]).into_iter().find_map(|ports| ports.strip_suffix(":8080"));
        assert_eq!(settings.survey.public_url, published.map(|address| format!("http://{address}")), "{name}");
        for seed in &settings.peer.join {
            let host = seed.split(':').next().unwrap_or_default();
            assert!(host != name && !compose["services"][host].is_null(), "{name} joins through {seed}");
        }
        let certificate = settings.peer.identity().expect("a certificate").cert;
        assert_eq!(certificate, Path::new("/etc/isochrone/certs/node.crt"), "where compose.yaml mounts it");
    }
    let misspelled = text.replace("[auth]", "[auht]");
    assert!(NodeSettings::parse(&misspelled, Path::new("x.toml"), std::iter::empty(), &[]).is_err());
}

#[test]
fn yaml_is_parsed_strictly() {
    let text = "# c\na: &x\n  b: 1\n  c:\n    - d e # f\n    - \"g: h\"\ni:\n  <<: *x\n  b: [\"j\"]\nk:\n";
    let expected = serde_json::json!({"a": {"b": 1, "c": ["d e", "g: h"]}, "i": {"b": ["j"], "c": ["d e", "g: h"]}, "k": null});
    assert_eq!(yaml(text), Ok(expected));
    for bad in [
        "a: 1\na: 2\n",
        "a: 1\n  b: 2\n",
        "a:\n  <<: *gone\n",
        "a\n",
        "a: 'b'\n",
        "a: [b\n",
        "a: {b: 1}\n",
        "a:\n  - b\n  c: d\n",
        "a: b: c\n",
    ] {
        assert!(yaml(bad).is_err(), "{bad}");
    }
}

// --- Helm and Terraform ----------------------------------------------------------------------------------------------

fn node_settings(text: &str, flags: &[(String, String)]) -> NodeSettings {
    let loaded = NodeSettings::parse(text, Path::new("/etc/isochrone/isochrone.toml"), std::iter::empty(), flags);
    loaded.unwrap_or_else(|problems| panic!("{problems}")).settings
}

#[test]
fn the_chart_renders_valid_settings() {
    for (case, seeds, has_token) in [("founder", 0, false), ("edge", 3, true)] {
        let render = read(&format!("deploy/helm/golden/{case}.yaml"));
        let (_, rest) = render.split_once("isochrone.toml: |\n").expect("a node file");
        let (file, _) = rest.split_once("---").expect("its end");
        let flags = render.lines().filter_map(|line| line.trim().strip_prefix("- --set=")?.split_once('='));
        let settings = node_settings(file, &flags.map(|(key, value)| (key.to_owned(), value.to_owned())).collect::<Vec<_>>());
        assert_eq!((settings.peer.join.len(), file.contains("[[auth.token]]")), (seeds, has_token), "{case}");
        let certificate = settings.peer.identity().expect("a certificate").cert;
        for folder in [certificate.parent().expect("a folder"), &settings.node.data_dir] {
            assert!(render.contains(&format!("mountPath: {}}}", folder.display())), "{case}: {folder:?} is not mounted");
        }
    }
}

#[test]
fn terraform_writes_valid_settings_and_opens_their_ports() {
    let settings = node_settings(&read("deploy/terraform/node/golden.toml"), &[]);
    let rules = read("deploy/terraform/node/main.tf");
    for (protocol, address) in [("udp", settings.peer.listen), ("tcp", settings.http.listen), ("tcp", settings.admin.listen)] {
        assert!(rules.contains(&format!("protocol = \"{protocol}\", port = {},", address.port())), "no rule for {address}");
    }
}

// --- alerts and dashboard --------------------------------------------------------------------------------------------

/// Returns the metrics in `text` that appear in no string literal of the code. Bucket series are valid only for histograms.
fn unknown_metrics<'a>(text: &'a str, code: &str) -> BTreeSet<&'a str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_known = |name: &str| match name.strip_suffix("_bucket") {
        Some(histogram) => code.contains(&format!("describe_histogram!(\"{histogram}\"")),
        None => code.contains(&format!("\"{name}\"")),
    };
    words.filter(|word| word.starts_with("isochrone_") && !is_known(word)).collect()
}

#[test]
fn every_metric_of_alerts_and_dashboard_exists() {
    let sources = ["daemon", "gossip"].into_iter().flat_map(|folder| files_under(&root().join(folder), "rs"));
    let texts = sources.map(|file| fs::read_to_string(file).expect("a source"));
    let code: String =
        texts.map(|text| text.lines().take_while(|line| *line != "mod tests {").map(str::trim).collect::<String>()).collect();
    let dashboard: Value = serde_json::from_str(&read("deploy/grafana/isochrone.json")).expect("JSON");
    for text in [read("deploy/prometheus/alerts.yaml"), dashboard.to_string()] {
        assert!(unknown_metrics(&text, "").len() > 10, "few metrics are named");
        assert_eq!(unknown_metrics(&text, &code), BTreeSet::new());
    }
    let planted = "isochrone_store_key + rate(isochrone_store_keys_bucket[5m]) + isochrone_store_keys";
    assert_eq!(unknown_metrics(planted, &code), BTreeSet::from(["isochrone_store_key", "isochrone_store_keys_bucket"]));
}

// --- scripts and README ----------------------------------------------------------------------------------------------

/// Lines in the README's blocks of shell commands.
fn shell_lines(readme: &str) -> Vec<&str> {
    let blocks = readme.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    blocks.flat_map(str::lines).map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).collect()
}

#[test]
fn the_readme_begins_with_the_two_commands() {
    let readme = read("README.md");
    let lines = shell_lines(&readme);
    let first = |start: &str| lines.iter().position(|line| line.starts_with(start)).unwrap_or_else(|| panic!("no {start}"));
    assert!(first("cargo dev") < 5);
    assert!(first("cargo test ") < 5);
    let tests: BTreeSet<&&str> = lines.iter().filter(|line| line.starts_with("cargo test ")).collect();
    assert_eq!(tests.len(), 1, "one test command");
    assert!(lines.iter().any(|line| line.contains("build-essential")));
}

/// The packages that `cargo tree` lists, each with its features.
fn packages_with_features(arguments: &str) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(root()).args(["tree", "--locked", "--prefix=none", "--format={p} {f}"]).args(arguments.split(' '));
    let output = cargo.output().expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8(output.stdout).expect("text");
    tree.lines().map(|line| line.trim_end_matches("(*)").trim().to_owned()).collect()
}

#[test]
fn the_two_commands_build_the_daemons_dependencies_with_the_same_features() {
    let tested = packages_with_features("--workspace");
    let run = packages_with_features("--package=isochrone --features=dev --edges=no-dev");
    let built_twice: Vec<&String> = run.difference(&tested).filter(|package| !package.starts_with("isochrone v")).collect();
    assert!(built_twice.is_empty(), "extend the feature `dev` in daemon/Cargo.toml, or these are built twice: {built_twice:?}");
}

#[test]
fn scripts_are_valid_and_executable() {
    let bash = [".ci/run", "deploy/check", "deploy/package/build"].map(|script| ("bash", script));
    let sh = ["deploy/compose/make-certs.sh", "deploy/package/debian/postinst", "deploy/package/debian/prerm"].map(|script| ("sh", script));
    for (shell, script) in bash.into_iter().chain(sh) {
        let path = root().join(script);
        let checked = Command::new(shell).arg("-n").arg(&path).output().expect("a shell");
        assert!(checked.status.success(), "{script}: {}", String::from_utf8_lossy(&checked.stderr));
        let mode = fs::metadata(&path).expect("it exists").permissions().mode();
        assert!(mode & 0o100 != 0, "{script} cannot be run");
        assert!(read(script).contains("set -eu"), "{script} goes on after a failure");
    }
}
