//! A simulated cluster that a test script drives step by step, alternating requests and faults.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use isochrone_command::admin::Operator;
use isochrone_ident::lock;
use isochrone_node::Node;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::{mpsc, oneshot};
use turmoil::Sim;

use crate::host;
use crate::world::{Disks, World, WorldOptions, elapsed, set_clocks, set_links, slow_links};

/// A closure to run on a daemon's host.
type HostJob<F> = Box<dyn FnOnce(Node, F)>;
type HostQueue<F> = mpsc::UnboundedSender<HostJob<F>>;
/// Creates the front end of a daemon that has started.
type MakeFrontEnd<F> = fn(&World, usize, &Node) -> F;
/// An action that must run between two steps of the simulation.
type SimCommand = Box<dyn FnOnce(&mut Sim<'_>)>;

/// The script's handle to the cluster. Daemons are numbered as in its [`Shape`](crate::shape::Shape). Each has a front end of type `F`, such as the HTTP API.
#[derive(Clone)]
pub struct Scenario<F = ()> {
    /// Disks, clocks and network.
    pub world: Arc<World>,
    hosts: Rc<RefCell<Vec<Option<HostQueue<F>>>>>,
    front_end: MakeFrontEnd<F>,
    commands: Rc<RefCell<Vec<SimCommand>>>,
}

/// Sleeps for `millis` of virtual time.
pub async fn pause(millis: u64) {
    tokio::time::sleep(Duration::from_millis(millis)).await;
}

/// Boots a cluster, runs `script` concurrently, and returns its result.
///
/// # Panics
/// If the script panics or takes longer than `time_max`.
pub fn play<F: Clone + 'static, T: 'static>(
    options: WorldOptions,
    time_max: Duration,
    front_end: MakeFrontEnd<F>,
    script: impl AsyncFnOnce(Scenario<F>) -> T + 'static,
) -> T {
    let world = Arc::new(World::new(options));
    let hosts = Rc::new(RefCell::new(vec![None; world.shape.nodes.len()]));
    let scenario = Scenario { world: Arc::clone(&world), hosts, front_end, commands: Rc::default() };
    let mut sim = turmoil::Builder::new().rng_seed(world.seed).simulation_duration(time_max).udp_capacity(65_536).build();
    for (n, place) in world.shape.nodes.iter().enumerate() {
        let scenario = scenario.clone();
        sim.host(place.name.as_str(), move || scenario.clone().host(n));
        world.address(sim.lookup(place.name.as_str()), n);
    }
    set_links(&sim, &world.shape);
    set_clocks(&world, &mut StdRng::seed_from_u64(world.seed));
    let ((sender, mut result), commands) = (oneshot::channel(), Rc::clone(&scenario.commands));
    sim.client("script", async move { sender.send(Box::pin(script(scenario)).await).map_err(|_| "nobody waits for the script".into()) });
    while !sim.step().expect("the script ends in time") {
        commands.take().into_iter().for_each(|command| command(&mut sim));
    }
    result.try_recv().expect("the script has ended")
}

/// The time by which all daemons know each other and no slot is moving.
pub const SETTLED: Duration = Duration::from_secs(20);

/// Sleeps until `millis` after [`SETTLED`].
pub async fn after_settling(millis: u64) {
    tokio::time::sleep((SETTLED + Duration::from_millis(millis)).saturating_sub(elapsed())).await;
}

fn crash_disks(world: &World, daemon: usize) {
    let disks = lock(&world.disks)[daemon].clone();
    for disk in [disks.store, disks.council, disks.strong] {
        disk.crash(world.seed);
    }
}

impl<F: Clone + 'static> Scenario<F> {
    /// Runs `part` on every daemon's host, starting at [`SETTLED`], and returns when all have finished or crashed. It makes the clocks
    /// exact, so that hosts can compare times. Call it at the start of a script.
    pub async fn everywhere(&self, part: impl AsyncFn(usize, Node) + 'static) {
        lock(&self.world.clocks).fill(crate::clocks::Clock::default());
        after_settling(0).await;
        let part = Rc::new(part);
        let begin = |daemon| {
            let part = Rc::clone(&part);
            self.begin(daemon, async move |node, _| part(daemon, node).await)
        };
        let ends = futures_util::future::join_all((0..self.world.shape.nodes.len()).map(begin)).await;
        for (daemon, end) in ends.into_iter().enumerate() {
            assert!(end.is_ok() || self.hosts.borrow()[daemon].is_none(), "the part of daemon {daemon} was aborted");
        }
    }

    /// Crashes a machine permanently.
    pub fn kill(&self, daemon: usize) {
        let (name, hosts) = (self.world.shape.nodes[daemon].name.clone(), Rc::clone(&self.hosts));
        self.commands.borrow_mut().push(Box::new(move |sim| {
            sim.crash(name.as_str());
            hosts.borrow_mut()[daemon] = None;
        }));
    }

    /// Cuts a machine's power until [`Self::restart`].
    pub async fn power_off(&self, daemon: usize) {
        let world = Arc::clone(&self.world);
        self.commands.borrow_mut().push(Box::new(move |_| crash_disks(&world, daemon)));
        self.kill(daemon);
        pause(2).await;
    }

    /// Stops a daemon cleanly until [`Self::restart`].
    pub async fn stop(&self, daemon: usize) {
        self.at(daemon, async |node, _| node.stop().await).await;
        self.power_off(daemon).await;
    }

    /// Sets the one-way delay between two daemons.
    pub fn set_delay(&self, between: [usize; 2], one_way: Duration) {
        let [a, b] = between.map(|daemon| self.world.shape.nodes[daemon].name.clone());
        self.commands.borrow_mut().push(Box::new(move |sim| sim.set_link_latency(a.as_str(), b.as_str(), one_way)));
    }

    async fn host(self, me: usize) -> turmoil::Result {
        let (put, mut jobs) = mpsc::unbounded_channel::<HostJob<F>>();
        self.hosts.borrow_mut()[me] = Some(put);
        // Give the script time to change the startup settings.
        pause(2).await;
        let node = host::start(&self.world, me).await?;
        let front_end = (self.front_end)(&self.world, me, &node);
        while let Some(job) = jobs.recv().await {
            job(node.clone(), front_end.clone());
        }
        Ok(())
    }

    /// Runs `work` on a daemon's host and returns its result.
    ///
    /// # Panics
    /// If the daemon is down.
    pub async fn at<T: 'static>(&self, daemon: usize, work: impl AsyncFnOnce(Node, F) -> T + 'static) -> T {
        self.begin(daemon, work).await.expect("the daemon lives")
    }

    /// Like [`Self::at`], but `None` if the daemon is down or crashes meanwhile.
    pub async fn try_at<T: 'static>(&self, daemon: usize, work: impl AsyncFnOnce(Node, F) -> T + 'static) -> Option<T> {
        self.hosts.borrow()[daemon].as_ref()?;
        self.begin(daemon, work).await.ok()
    }

    fn begin<T: 'static>(&self, daemon: usize, work: impl AsyncFnOnce(Node, F) -> T + 'static) -> oneshot::Receiver<T> {
        let (sender, done) = oneshot::channel();
        let job: HostJob<F> =
            Box::new(move |node, front_end| drop(tokio::task::spawn_local(async move { drop(sender.send(work(node, front_end).await)) })));
        assert!(self.hosts.borrow()[daemon].as_ref().is_some_and(|host| host.send(job).is_ok()), "daemon {daemon} is down");
        done
    }

    /// Waits until the first `daemons` daemons are ready in one cluster and no slot is moving.
    pub async fn settle(&self, daemons: usize) {
        for daemon in 0..daemons {
            loop {
                pause(50).await;
                let status = self.at(daemon, async |node, _| node.status()).await;
                if status.ready && status.members.len() == daemons && status.placement.slots_moving == 0 {
                    break;
                }
            }
        }
    }

    /// Like [`Self::settle`] for all daemons, and waits until each holds slots.
    pub async fn settle_with_slots(&self) {
        let daemons = self.world.shape.nodes.len();
        self.settle(daemons).await;
        while self.at(0, async |node, _| node.placement()["slots_by_node"].as_object().map_or(0, serde_json::Map::len)).await < daemons {
            self.settle(daemons).await;
        }
        self.settle(daemons).await;
    }

    /// Partitions a daemon from all others, or heals that partition.
    pub fn cut(&self, daemon: usize, is_cut: bool) {
        for other in (0..self.world.shape.nodes.len()).filter(|&other| other != daemon) {
            lock(&self.world.net).cut(daemon, other, is_cut);
            lock(&self.world.net).cut(other, daemon, is_cut);
        }
    }

    /// Adds latency to every link of a daemon.
    pub fn slow_down(&self, daemon: usize, by: Duration) {
        let shape = self.world.shape.clone();
        self.commands.borrow_mut().push(Box::new(move |sim| slow_links(sim, &shape, daemon, by)));
    }

    /// Steps a machine's clock `ahead_ms` ahead.
    pub fn set_clock(&self, daemon: usize, ahead_ms: i64) {
        lock(&self.world.clocks)[daemon].stepped_us = ahead_ms * 1000;
    }

    /// Power-cycles a machine, and optionally wipes its disks.
    pub async fn restart(&self, daemon: usize, keeps_disks: bool) {
        let world = Arc::clone(&self.world);
        self.commands.borrow_mut().push(Box::new(move |sim| {
            crash_disks(&world, daemon);
            sim.bounce(world.shape.nodes[daemon].name.as_str());
            lock(&world.fatal)[daemon] = None;
            if !keeps_disks {
                lock(&world.disks)[daemon] = Disks::default();
                lock(&world.wipes)[daemon] += 1;
            }
        }));
        pause(5).await;
    }

    /// The daemon's fatal error, if it had one.
    #[must_use]
    pub fn fatal_error(&self, daemon: usize) -> Option<String> {
        lock(&self.world.fatal)[daemon].clone()
    }
}
