//! Generates the clients of each resource and the steps that they take.

use std::net::Ipv4Addr;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::applications::Applications;
use super::message::Protocol;
use super::resource::{Caching, Condition, Framing, Kind, Login, Resource, SHORT_LIFETIME, pick};
use super::setup::{CAMPAIGN, STAFF, Section, Setup, Topology};
use super::{Form, Plan};

/// Everything about a client that can select a variant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Profile {
    pub(super) address: Ipv4Addr,
    pub(super) user: Option<&'static str>,
    pub(super) has_analytics_cookie: bool,
    pub(super) has_beta_cookie: bool,
    pub(super) has_beta_header: bool,
    pub(super) is_https: bool,
    pub(super) language: &'static str,
    pub(super) accept_encoding: Option<&'static str>,
    pub(super) query: String,
    /// Replaces the first text in the path by the second.
    pub(super) spelling: (&'static str, &'static str),
}

#[derive(Debug, Clone)]
pub(super) struct Client {
    pub(super) profile: Profile,
    pub(super) daemon: usize,
    pub(super) protocol: Protocol,
    pub(super) uses_load_balancer: bool,
}

/// What a client does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    Get,
    Head,
    /// A GET with the validators of the client's own copy.
    Revalidate,
    /// A GET with this `Cache-Control`.
    Reload(&'static str),
    /// A GET with this `Range`.
    Seek(String),
    /// The same with `If-Range`.
    Resume(String),
    /// A GET that offers an upgrade to this protocol.
    OfferUpgrade(&'static str),
    /// A GET with a header that only a trusted proxy may set.
    Forge(&'static str, &'static str),
    /// A GET that the client abandons after its first bytes.
    Leave,
    Post,
    BrokenPost,
    /// A PUT with the ETag of the client's own copy in `If-Match`.
    Put,
    Delete,
    /// The staff purge the client's URL.
    Purge,
    /// The staff of the second site purge thousands of tags.
    PurgeOtherSite,
}

/// An action of the client with that index.
pub(super) type Call = (usize, Action);

#[derive(Debug, Clone)]
pub(super) enum Step {
    /// Concurrent requests.
    Send(Vec<Call>),
    /// The client stops reading its response until the other requests are done.
    Pause(usize, Vec<Call>),
    Wait(Duration),
    /// The origin publishes a new version, and is in this condition from then on.
    Change(Condition),
    /// An operator runs `isochrone why` for the client's URL.
    Diagnose(usize),
    /// An operator applies a cluster file that closes the second site.
    CloseShop,
    /// An operator fills a set, and applies a cluster file in which the first site denies its members.
    AddDenyList,
}

/// What happens to one resource. The scripts of a run are concurrent.
#[derive(Debug, Clone)]
pub(super) struct Script {
    pub(super) resource: usize,
    pub(super) clients: Vec<Client>,
    pub(super) steps: Vec<Step>,
}

/// Everything that a seed generates.
pub(super) struct Workload {
    pub(super) setup: Setup,
    pub(super) resources: Vec<Resource>,
    pub(super) scripts: Vec<Script>,
    /// Downloads that all pause at once after the scripts. Together they are several times the memory budget.
    pub(super) slow_downloads: Vec<Script>,
    /// It runs alone, after all those.
    pub(super) last_script: Option<Script>,
}

impl Workload {
    pub(super) fn generate(plan: Plan) -> Self {
        let rng = &mut StdRng::seed_from_u64(plan.seed);
        let setup = Setup::generate(plan.seed, plan.form, rng);
        // Unoptimised QUIC moves only a few MiB a second, so clusters get fewer files.
        let (pages, files) = match (plan.form, setup.topology) {
            (Form::Simulated, Topology::Single) => (40, 4),
            (Form::Simulated, _) => (24, rng.random_range(0..2)),
            (Form::Sockets, Topology::Single) => (20, 2),
            (Form::Sockets, _) => (12, rng.random_range(0..2)),
        };
        let mut resources: Vec<Resource> = (0..pages).map(|id| Resource::generate_page(id, &setup, rng)).collect();
        resources[0] = Resource { section: Section::Shop, kind: Kind::Page, delay: Duration::ZERO, ..resources[0].clone() };
        resources[1] = Resource { login: Login::Ntlm, caching: Caching::Private("private"), ..resources[1].clone() };
        resources.extend((pages..pages + files).map(|id| Resource::generate_file(id, rng)));
        let mut scripts: Vec<Script> = resources.iter().map(|resource| Generator { setup: &setup, resource, rng }.script()).collect();
        let mut slow_downloads = Vec::new();
        if setup.has_memory_pressure && plan.form == Form::Simulated && setup.topology == Topology::Single {
            let (framing, is_popular) = (pick(rng, &[Framing::Length, Framing::Length, Framing::Chunked]), rng.random());
            for id in resources.len()..resources.len() + 24 {
                resources.push(Resource { framing, ..Resource::file(id, rng.random_range(2 << 20..4 << 20)) });
                let clients = vec![Generator { setup: &setup, resource: &resources[id], rng }.client()];
                slow_downloads.push(Script {
                    resource: id,
                    clients,
                    steps: if is_popular { vec![send(0, Action::Get)] } else { Vec::new() },
                });
            }
        }
        for id in resources.len()..resources.len() + pages / 4 {
            resources.push(Resource::generate_api(id, &setup, rng));
            scripts.push(Generator { setup: &setup, resource: &resources[id], rng }.api_script());
        }
        let mut applications = Applications { setup: &setup, resources: &mut resources, rng };
        scripts.extend(applications.scripts());
        let mut last_script = Some(applications.deny_list());
        if let Some(only) = plan.only {
            last_script.take_if(|script| script.resource != only);
            scripts.retain(|script| script.resource == only);
            if slow_downloads.iter().all(|script| script.resource != only) {
                slow_downloads.clear();
            }
        }
        Self { setup, resources, scripts, slow_downloads, last_script }
    }
}

const CLIENTS: usize = 4;
/// Long enough for a short lifetime to end.
const EXPIRY: Step = Step::Wait(SHORT_LIFETIME.saturating_add(Duration::from_millis(200)));
/// Long enough for a background refresh to finish.
const MOMENT: Step = Step::Wait(Duration::from_millis(1_200));

pub(super) fn send(client: usize, action: Action) -> Step {
    Step::Send(vec![(client, action)])
}

pub(super) struct Generator<'a> {
    pub(super) setup: &'a Setup,
    pub(super) resource: &'a Resource,
    pub(super) rng: &'a mut StdRng,
}

impl Generator<'_> {
    fn script(&mut self) -> Script {
        let first = self.client();
        let mut clients: Vec<Client> = (1..CLIENTS).map(|_| self.similar_client(&first)).collect();
        clients.insert(0, first);
        let steps = match self.resource.kind {
            Kind::Ticket => vec![send(0, pick(self.rng, &[&Action::Get, &Action::Seek("0-".to_owned())]).clone()), send(1, Action::Get)],
            Kind::File => (0..4).flat_map(|_| self.file_steps()).collect(),
            Kind::Page | Kind::Redirect | Kind::NoContent => self.page_script(),
        };
        Script { resource: self.resource.id, clients, steps }
    }

    /// Two users and two guests take turns, while the origin restarts.
    fn api_script(&mut self) -> Script {
        let profile = Profile { has_analytics_cookie: false, ..self.client().profile };
        let clients = [Some("alice"), Some("bob"), None, None].map(|user| self.connect(Profile { user, ..profile.clone() })).to_vec();
        let mut steps: Vec<Step> = (0..4).map(|_| Step::Send(vec![self.read()])).collect();
        steps.extend([send(self.anyone(), Action::Get), send(self.anyone(), Action::Reload("max-stale")), Self::everyone_gets()]);
        let failure = pick(self.rng, &[Condition::Restarting, Condition::Restarting, Condition::Unavailable]);
        steps.extend([Step::Change(failure), send(self.anyone(), Action::Get), send(self.anyone(), Action::Get)]);
        steps.extend([Step::Change(Condition::Healthy), Self::everyone_gets()]);
        Script { resource: self.resource.id, clients, steps }
    }

    pub(super) fn client(&mut self) -> Client {
        let profile = Profile {
            address: Ipv4Addr::new(127, 0, 9, 1),
            user: pick(self.rng, &[None, Some("alice")]),
            has_analytics_cookie: self.rng.random_bool(0.3),
            has_beta_cookie: false,
            has_beta_header: false,
            is_https: self.rng.random(),
            language: "en",
            accept_encoding: pick(self.rng, &[None, Some("gzip"), Some("gzip"), Some("gzip, deflate, br, zstd")]),
            query: pick(self.rng, &["", "?b=2&a=1"]).to_owned(),
            spelling: ("", ""),
        };
        self.connect(profile)
    }

    /// A client that differs from the first in few properties, so that an incomplete key confuses the two.
    fn similar_client(&mut self, first: &Client) -> Client {
        let mut profile = first.profile.clone();
        for _ in 0..self.rng.random_range(0..3) {
            match self.rng.random_range(0..10) {
                0..4 => profile.user = pick(self.rng, &[None, None, Some("alice"), Some("bob"), Some("bob")]),
                4 => profile.has_analytics_cookie ^= true,
                5 => profile.is_https ^= true,
                6 => profile.language = "fr",
                7 => profile.accept_encoding = pick(self.rng, &[None, Some("gzip"), Some("zstd")]),
                8 => profile.query = pick(self.rng, &["?a=1&b=2", "?a=1&b=2", &format!("?b=2&a=1&{CAMPAIGN}")]).to_owned(),
                _ => profile.spelling = ("~", pick(self.rng, &["%7e", "%7E"])),
            }
        }
        match (self.resource.section, self.rng.random_range(0..4)) {
            (Section::Trial, 0) => profile.has_beta_cookie = true,
            (Section::Trial, 1) => profile.has_beta_header = true,
            (Section::Trial, 2) | (Section::Staff, 0 | 1) => profile.address = STAFF,
            (Section::Special, 0..3) => {
                profile.spelling = pick(self.rng, &[(":", "%3A"), (":", "%3a"), ("Sp", "%53p"), ("/wiki", "/x/../wiki")])
            }
            (Section::Shop, 0) => profile.spelling = ("/shop", ""),
            _ => {}
        }
        self.connect(profile)
    }

    fn connect(&mut self, profile: Profile) -> Client {
        let has_connection_login = self.resource.login == Login::Ntlm;
        let uses_load_balancer = self.setup.has_load_balancer && !has_connection_login && self.rng.random();
        let protocol = match self.rng.random_range(0..5) {
            _ if has_connection_login || self.resource.name.contains('<') => Protocol::Http1,
            0 | 1 => Protocol::Http1,
            2 | 3 if profile.is_https && !uses_load_balancer && (self.resource.is_text() || self.rng.random_bool(0.2)) => Protocol::Http3,
            _ => Protocol::Http2,
        };
        Client { profile, daemon: self.rng.random_range(0..self.setup.daemons()), protocol, uses_load_balancer }
    }

    fn anyone(&mut self) -> usize {
        self.rng.random_range(0..CLIENTS)
    }

    fn range(&mut self) -> String {
        let length = self.resource.length;
        let first = self.rng.random_range(0..length - 100);
        match self.rng.random_range(0..6) {
            0 => "0-".to_owned(),
            1 => "0-63".to_owned(),
            2 => "-80".to_owned(),
            3 => format!("{first}-"),
            _ => format!("{first}-{}", first + self.rng.random_range(50..length / 4)),
        }
    }

    fn read(&mut self) -> Call {
        let forgeries =
            [("X-Forwarded-For", "127.0.1.5"), ("X-Forwarded-For", "é"), ("X-Original-URL", "/staff/"), ("X-Rewrite-URL", "/staff/")];
        let action = match self.rng.random_range(0..20) {
            _ if self.resource.section == Section::Staff && self.rng.random() => {
                let (name, value) = forgeries[self.rng.random_range(0..2)];
                Action::Forge(name, value)
            }
            0..9 => Action::Get,
            9..12 => Action::Revalidate,
            12 => Action::Head,
            13 | 14 => Action::Reload(pick(self.rng, &["no-cache", "max-age=0", "no-cache, no-store"])),
            15 => Action::Seek(self.range()),
            16 => Action::Resume(self.range()),
            17 => Action::OfferUpgrade(pick(self.rng, &["TLS/1.2", "h2c"])),
            18 => Action::Leave,
            _ => {
                let (name, value) = pick(self.rng, &forgeries);
                Action::Forge(name, value)
            }
        };
        (self.anyone(), action)
    }

    pub(super) fn everyone_gets() -> Step {
        Step::Send((0..CLIENTS).map(|client| (client, Action::Get)).collect())
    }

    fn page_script(&mut self) -> Vec<Step> {
        // Each request for a slow page takes seconds.
        let rounds = if self.resource.delay > SHORT_LIFETIME { 1 } else { 8 };
        let mut steps: Vec<Step> = (0..rounds).flat_map(|_| self.page_steps()).collect();
        let client = self.anyone();
        let get = send(client, Action::Get);
        if self.resource.section == Section::Shop {
            steps.extend([send(0, Action::PurgeOtherSite), send(0, Action::PurgeOtherSite)]);
            steps.rotate_right(2 * self.rng.random_range(0..2));
            steps.extend([Step::CloseShop, Self::everyone_gets()]);
        } else if rounds == 1 {
            steps.insert(0, get);
        } else if self.resource.caching == Caching::StaleIfError || self.rng.random_bool(0.05) {
            let failure = Step::Change(pick(self.rng, &[Condition::Dying, Condition::Dying, Condition::Unavailable]));
            steps.extend([get.clone(), EXPIRY, failure, get.clone(), get.clone(), Step::Change(Condition::Healthy), MOMENT, get]);
        } else if self.resource.caching == Caching::StaleWhileRevalidate || self.rng.random_bool(0.05) {
            let withdrawal = Step::Change(Condition::Withdrawn(pick(self.rng, &[401, 403, 451, 302])));
            steps.extend([get.clone(), EXPIRY, withdrawal, get.clone(), MOMENT, get]);
        }
        steps
    }

    fn page_steps(&mut self) -> Vec<Step> {
        let client = self.anyone();
        match self.rng.random_range(0..24) {
            0..10 => vec![Step::Send(vec![self.read()]), Step::Send(vec![self.read()])],
            10..13 => vec![Step::Send((0..3).map(|_| self.read()).collect())],
            13..16 => vec![EXPIRY, Step::Send(vec![self.read()])],
            16 => vec![MOMENT, Self::everyone_gets()],
            17 => vec![Step::Change(Condition::Healthy)],
            18 | 19 => vec![Step::Change(Condition::Healthy), send(client, Action::Purge), Self::everyone_gets()],
            20 => vec![send(client, pick(self.rng, &[&Action::Post, &Action::Delete]).clone()), Self::everyone_gets()],
            21 => vec![send(client, Action::Get), send(client, Action::Get), send(client, Action::Put)],
            22 => vec![send(client, Action::BrokenPost)],
            _ => vec![Step::Diagnose(client)],
        }
    }

    fn file_steps(&mut self) -> Vec<Step> {
        let (client, other) = (self.anyone(), self.anyone());
        match self.rng.random_range(0..16) {
            0..4 => vec![send(client, Action::Seek(self.range()))],
            4 | 5 => vec![send(client, Action::Get)],
            6 | 7 => vec![send(client, Action::Leave), send(client, Action::Resume(self.range()))],
            8 => vec![Step::Send(vec![(client, Action::Get), (other, Action::Seek(self.range()))])],
            9..12 => vec![Step::Pause(client, vec![(other, Action::Get)])],
            12 => vec![Step::Change(Condition::Healthy)],
            13 => vec![Step::Change(Condition::Healthy), send(client, Action::Purge)],
            14 => vec![Step::Change(Condition::Dying), send(client, Action::Get), Step::Change(Condition::Healthy), MOMENT],
            _ => vec![send(client, Action::Revalidate), send(other, Action::Head)],
        }
    }
}
