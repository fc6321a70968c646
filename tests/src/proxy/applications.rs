//! Generates the traffic of applications that a cache has little use for: forms, sign-ins, packages, long polls and live video.

use std::time::Duration;

use rand::rngs::StdRng;

use super::Form;
use super::resource::{Caching, Condition, Kind, Login, Resource, SetCookie, pick};
use super::setup::{DENIED, Section, Setup};
use super::workload::{Action, Client, Generator, Script, Step, send};

/// Adds resources to a workload, and returns their scripts.
pub(super) struct Applications<'a> {
    pub(super) setup: &'a Setup,
    pub(super) resources: &'a mut Vec<Resource>,
    pub(super) rng: &'a mut StdRng,
}

impl Applications<'_> {
    pub(super) fn scripts(&mut self) -> Vec<Script> {
        let mut scripts = vec![self.form(), self.sign_in(), self.package(), self.script_beside_folders(), self.upload(), self.live_video()];
        if self.setup.form == Form::Simulated {
            scripts.extend([1, 12].map(|seconds| self.long_poll(Duration::from_secs(seconds))));
        }
        scripts
    }

    /// It changes the first site, so it runs after the others.
    pub(super) fn deny_list(&mut self) -> Script {
        let page = Resource { caching: Caching::Long, ..self.page(Section::Plain) };
        let mut script = self.add(page, vec![Generator::everyone_gets(), Step::AddDenyList, Generator::everyone_gets()]);
        for client in &mut script.clients[..2] {
            client.profile.address = DENIED;
        }
        script
    }

    /// URLs that code has put together in a loop.
    fn form(&mut self) -> Script {
        let page = Resource { name: pick(self.rng, &["save", "R&", "a%7eb"]), ..self.page(Section::Secure) };
        let mut script = self.add(page, (0..4).map(|client| send(client, Action::Post)).collect());
        for client in &mut script.clients {
            client.profile.query = pick(self.rng, &["?id=2&", "?q=why?", "?", "?a=%41&&b=100%"]).to_owned();
        }
        script
    }

    fn sign_in(&mut self) -> Script {
        let page = Resource { set_cookie: SetCookie::WithHostPrefix, ..self.page(Section::Mounted) };
        self.add(page, vec![Generator::everyone_gets()])
    }

    fn package(&mut self) -> Script {
        let page = self.page(Section::Live);
        let mut script = self.add(page, vec![Generator::everyone_gets()]);
        for client in &mut script.clients {
            client.profile.spelling = pick(self.rng, &[("/r", "%2fr"), ("/r", "%2fr"), ("/~", "%2f~"), ("/live", "//live")]);
        }
        script
    }

    fn script_beside_folders(&mut self) -> Script {
        let page = Resource { name: "load.cgi", ..self.page(Section::Scripts) };
        self.add(page, vec![Generator::everyone_gets()])
    }

    /// A resumable upload starts with a HEAD.
    fn upload(&mut self) -> Script {
        let page = self.page(Section::Plain);
        self.add(page, vec![send(0, Action::Head), send(0, Action::Put), send(1, Action::Head)])
    }

    /// One player is a moment early for the next segment.
    fn live_video(&mut self) -> Script {
        let page = Resource { caching: Caching::Long, delay: Duration::from_millis(150), ..self.page(Section::Plain) };
        let early = pick(self.rng, &[Condition::Withdrawn(404), Condition::Withdrawn(403), Condition::Unavailable]);
        let steps = vec![Step::Change(early), send(0, Action::Get), Step::Change(Condition::Healthy), Generator::everyone_gets()];
        let mut script = self.add(page, steps);
        let guest = script.clients[3].clone();
        script.clients.fill(guest);
        script
    }

    fn long_poll(&mut self, time: Duration) -> Script {
        let page = Resource { poll_time: Some(time), ..self.page(Section::Plain) };
        let mut script = self.add(page, vec![Generator::everyone_gets()]);
        let first = script.clients[0].clone();
        for client in &mut script.clients {
            let user = client.profile.user;
            *client = Client { daemon: client.daemon, ..first.clone() };
            client.profile.user = user;
        }
        script
    }

    /// An uncacheable page without any carelessness.
    fn page(&mut self, section: Section) -> Resource {
        let login = pick(self.rng, &[Login::Cookie("member"), Login::Header("X-Api-Key")]);
        let caching = Caching::Private("no-store");
        Resource { kind: Kind::Page, name: "", section, login, caching, ..Resource::file(self.resources.len(), 300) }
    }

    /// Its clients are two users and two guests.
    fn add(&mut self, resource: Resource, steps: Vec<Step>) -> Script {
        let clients = [Some("alice"), Some("bob"), None, None].map(|user| {
            let mut client = Generator { setup: self.setup, resource: &resource, rng: self.rng }.client();
            client.profile.user = user;
            client
        });
        let script = Script { resource: resource.id, clients: clients.to_vec(), steps };
        self.resources.push(resource);
        script
    }
}
