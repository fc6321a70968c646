//! Clients that want one lock, act while they believe that they hold it, and write under its fence; some die, some are suspended, and no two clocks run alike.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use isochrone_ident::{Key, WallMicros};
use isochrone_quorum::{
    Act, Because, Change, Envelope, Expect, Failure, Fence, Grant, Guard, KeyName, LockAct, LockOptions, LockRequest, Mutation, NotGranted,
    Outcome, Party, Refusal, Registers, RequestId, SessionId, Token, Verdict, Want, Wish, acquire, evict_when_silent, lock_register,
    release, renew,
};

use crate::procedures::bank::{key, value};
use crate::procedures::history::value_of;
use crate::procedures::world::{Rng, Site, Task, Version, WINDOW_MICROS, World};

const CLIENTS: u64 = 4;
const TTL_MICROS: u64 = 600_000;
const END: u64 = 60_000_000;
/// What a clock may gain or lose, in thousandths: what the rules assume.
const DRIFT: u64 = 50;

fn options(mutation: Option<Mutation>) -> LockOptions {
    LockOptions { drift_per_mille: DRIFT, look_micros: 100_000, window_micros: 5 * WINDOW_MICROS, mutation }
}

fn lock() -> KeyName {
    lock_register(Key::new(Bytes::from_static(b"door")).expect("a key"))
}

/// Somebody did something in the belief of holding the lock.
#[derive(Debug, Clone, Copy)]
struct Deed {
    /// When, in the world's own time: the order in which deeds are listed.
    #[allow(dead_code)] // For whoever reads a failure.
    at: u64,
    token: Token,
}

pub(crate) struct Door {
    world: World,
    options: LockOptions,
    /// How far clocks are off; beyond [`DRIFT`] two may believe that they hold the lock, and the fence alone tells them apart.
    drift: u64,
    deeds: Mutex<Vec<Deed>>,
    /// Which token a value was written under.
    written: Mutex<BTreeMap<u64, Token>>,
}

impl Door {
    pub(crate) fn new(seed: u64, drift: u64, mutation: Option<Mutation>) -> Self {
        let (world, options) = (World::new(seed, mutation), options(mutation));
        Self { world, options, drift, deeds: Mutex::default(), written: Mutex::default() }
    }

    /// # Errors
    /// What went wrong, in words.
    pub(crate) fn run(&self) -> Result<usize, String> {
        let mut tasks: Vec<Task<'_>> = (0..CLIENTS).map(|number| Box::pin(self.client(number)) as Task<'_>).collect();
        tasks.push(Box::pin(self.collector()));
        self.world.run(tasks, END);
        let versions = self.world.versions();
        self.check_fences(&versions)?;
        check_line(&versions)?;
        let deeds = self.deeds.lock().expect("one thread");
        if self.drift <= DRIFT {
            check_exclusive(&deeds)?;
        }
        Ok(deeds.len())
    }

    fn site(&self, rng: &mut Rng) -> Site<'_> {
        Site { rate_per_mille: 1000 - self.drift + rng.below(2 * self.drift + 1), ..self.world.site() }
    }

    async fn client(&self, number: u64) {
        let mut rng = self.world.rng();
        for turn in 0..8 {
            let site = self.site(&mut rng);
            site.pause(rng.below(300_000)).await;
            let session = SessionId(site.draw());
            let party = Party { session, owner: Arc::from("somebody"), ttl_micros: TTL_MICROS };
            let until = WallMicros(site.now().0 + WINDOW_MICROS);
            let wait_micros = if rng.chance(700) { 3_000_000 } else { 0 };
            let request = LockRequest { lock: lock(), party, wait_micros, until, name: rng.chance(100).then_some(1) };
            match acquire(&site, &self.options, &request).await {
                Ok(grant) => self.hold(&site, &mut rng, session, grant, (number + 1) * 1_000 + turn * 100).await,
                // Nobody may be there to look after it.
                Err(NotGranted::Held(holder)) if rng.chance(800) => {
                    evict_when_silent(&site, &self.options, &lock(), &holder.party, 0).await;
                }
                Err(_) => {}
            }
        }
    }

    async fn hold(&self, site: &Site<'_>, rng: &mut Rng, session: SessionId, mut grant: Grant, first: u64) {
        for id in first..first + rng.below(12) {
            if site.elapsed_micros() >= grant.valid_until_micros {
                // It is late, and asks whether it holds the lock all the same.
                let renewed = renew(site, &self.options, &lock(), (session, TTL_MICROS), None).await;
                let Ok(Some((_, renewed))) = renewed else { break };
                grant = renewed;
                continue;
            }
            self.deeds.lock().expect("one thread").push(Deed { at: self.world.now(), token: grant.token });
            match rng.below(10) {
                0 => return, // It dies.
                // It is suspended, and does not look at its clock when it wakes.
                1 => {
                    site.pause(3 * TTL_MICROS).await;
                    self.write(site, session, &mut grant, id).await;
                    return;
                }
                2..6 => self.write(site, session, &mut grant, id).await,
                _ => match renew(site, &self.options, &lock(), (session, TTL_MICROS), None).await {
                    Ok(Some((_, renewed))) => grant = renewed,
                    Ok(None) => break,
                    Err(_) => {}
                },
            }
            let pause = if rng.chance(100) { 2 * TTL_MICROS } else { TTL_MICROS / 4 };
            site.pause(rng.below(pause)).await;
        }
        // What fails is ended by others.
        let _ = release(site, &self.options, &lock(), session).await;
    }

    /// A write under the fence. Where the key has forgotten too much, the token is raised (L5).
    async fn write(&self, site: &Site<'_>, session: SessionId, grant: &mut Grant, id: u64) {
        for _ in 0..3 {
            self.written.lock().expect("one thread").insert(id, grant.token);
            let request = RequestId { nonce: site.draw(), print: 0, until: WallMicros(site.now().0 + WINDOW_MICROS) };
            let fence = Some(Fence { guard: Guard(Bytes::from_static(b"door")), token: grant.token });
            let act = if id.is_multiple_of(5) { Act::Delete } else { Act::Put(value(id)) };
            let change = Change { id: request, expect: Expect::Anything, fence, act };
            match site.operate(&key(0), Wish::from(Want::Change(change))).await {
                Ok(Outcome::Written(Verdict::Refused(Refusal::BelowFloor(floor)))) => {
                    let raised = renew(site, &self.options, &lock(), (session, TTL_MICROS), Some(floor)).await;
                    let Ok(Some((_, raised))) = raised else { return };
                    assert!(raised.token.0 > floor, "the token is raised above the floor");
                    *grant = raised;
                }
                _ => return,
            }
        }
    }

    async fn collector(&self) {
        let site = self.world.site();
        loop {
            site.pause(400_000).await;
            self.world.forget();
        }
    }

    /// Whoever wrote under a token was never followed by somebody with an older one.
    fn check_fences(&self, versions: &[Version]) -> Result<(), String> {
        let written = self.written.lock().expect("one thread");
        let values = versions.iter().filter(|version| version.key == key(0)).filter_map(|version| value_of(&version.envelope.content));
        let tokens: Vec<Token> = values.filter_map(|id| written.get(&id).copied()).collect();
        if tokens.is_sorted() { Ok(()) } else { Err(format!("an older holder has written after a later one: {tokens:?}")) }
    }
}

/// Nobody acts between two deeds of another holding.
fn check_exclusive(deeds: &[Deed]) -> Result<(), String> {
    let mut over: BTreeSet<Token> = BTreeSet::new();
    for pair in deeds.windows(2) {
        if pair[0].token != pair[1].token {
            over.insert(pair[0].token);
        }
        if over.contains(&pair[1].token) || pair[1].token < pair[0].token {
            return Err(format!("two hold the lock at once: {pair:?} of {deeds:?}"));
        }
    }
    Ok(())
}

/// L4, L6: the line keeps its order, its first is the next holder, and every holder has a greater token than the one before.
fn check_line(versions: &[Version]) -> Result<(), String> {
    let locks: Vec<&Envelope> = versions.iter().filter(|version| version.key == lock()).map(|version| &*version.envelope).collect();
    let mut last = Token(0);
    for pair in locks.windows(2) {
        let Some(now) = pair[1].lock() else { continue };
        let parties = |envelope: &Envelope| -> Vec<SessionId> {
            let lock = envelope.lock();
            lock.map(|lock| std::iter::once(&lock.holder.party).chain(&lock.line).map(|party| party.session).collect()).unwrap_or_default()
        };
        let (before, after) = (parties(pair[0]), parties(pair[1]));
        let stayed: Vec<SessionId> = before.iter().copied().filter(|session| after.contains(session)).collect();
        let is_new_holder = before.first() != after.first();
        if !after.starts_with(&stayed) {
            return Err(format!("the line was {before:?} and is {after:?}"));
        }
        if is_new_holder && now.holder.token <= last || now.holder.token < last {
            return Err(format!("the token was {last:?} and is {:?}", now.holder.token));
        }
        last = now.holder.token;
    }
    Ok(())
}

/// Who has given up is never given the lock by what is still under way.
fn late_request_after_giving_up(mutation: Option<Mutation>) -> bool {
    let world = World::calm(6, mutation);
    let site = world.site();
    let take = |session: u128, until: u64| Change {
        id: RequestId { nonce: session ^ 1, print: 0, until: WallMicros(site.now().0 + until) },
        expect: Expect::Anything,
        fence: None,
        act: Act::Lock(LockAct::Acquire {
            party: Party { session: SessionId(session), owner: Arc::from("late"), ttl_micros: TTL_MICROS },
            waits: true,
        }),
    };
    let late = take(8, WINDOW_MICROS);
    let task: Task<'_> = Box::pin(async {
        let leave = Act::Lock(LockAct::Leave { session: SessionId(8), ended: Vec::new(), forgo: Some(late.id) });
        for change in [Change { act: leave, ..take(9, WINDOW_MICROS) }, late.clone()] {
            site.operate(&lock(), Wish::from(Want::Change(change))).await.expect("a quorum");
        }
    });
    assert!(world.run(vec![task], END));
    world.register(&lock()).is_some_and(|held| held.lock().is_some())
}

#[test]
fn l6_whoever_has_given_up_is_not_given_the_lock_later() {
    assert!(!late_request_after_giving_up(None));
    assert!(late_request_after_giving_up(Some(Mutation::LeaveWithoutForgoing)), "the rule is not missed");
}

#[test]
fn l6_a_waiter_holds_the_lock_when_it_is_released_and_when_its_holder_is_dead() {
    for is_released in [true, false] {
        let world = World::calm(7, None);
        let (first, second) = (world.site(), world.site());
        let request = |site: &Site<'_>, session| LockRequest {
            lock: lock(),
            party: Party { session: SessionId(session), owner: Arc::from("a"), ttl_micros: TTL_MICROS },
            wait_micros: 10 * TTL_MICROS,
            until: WallMicros(site.now().0 + WINDOW_MICROS),
            name: None,
        };
        let holder: Task<'_> = Box::pin(async {
            acquire(&first, &options(None), &request(&first, 16)).await.expect("it is free");
            first.pause(300_000).await;
            if is_released {
                assert_eq!(release(&first, &options(None), &lock(), SessionId(16)).await, Ok(true));
                assert_eq!(release(&first, &options(None), &lock(), SessionId(16)).await, Ok(false), "it is not its any more");
            }
        });
        let waiter: Task<'_> = Box::pin(async {
            second.pause(100_000).await;
            let grant = acquire(&second, &options(None), &request(&second, 32)).await.expect("it is free in time");
            assert!(second.elapsed_micros() < grant.valid_until_micros, "it is valid when it is given");
            let bound = if is_released { 500_000 } else { 2 * TTL_MICROS + 300_000 };
            assert!(world.now() < bound, "it was given after {} us", world.now());
        });
        assert!(world.run(vec![holder, waiter], END));
    }
}

/// No quorum has heard it for longer than its time to live, and whoever is behind it has taken it out of the line. Its client was never told that it had the lock.
#[test]
fn l6_a_waiter_that_was_taken_for_dead_has_lost_nothing() {
    let world = World::calm(10, None);
    let (holder, waiter) = (world.site(), world.site());
    let request = |site: &Site<'_>, session| LockRequest {
        lock: lock(),
        party: Party { session: SessionId(session), owner: Arc::from("a"), ttl_micros: 10 * TTL_MICROS },
        wait_micros: 10 * TTL_MICROS,
        until: WallMicros(site.now().0 + WINDOW_MICROS),
        name: None,
    };
    let holds: Task<'_> = Box::pin(async {
        acquire(&holder, &options(None), &request(&holder, 16)).await.expect("it is free");
        holder.pause(300_000).await;
        let leave = Act::Lock(LockAct::Leave { session: SessionId(32), ended: Vec::new(), forgo: None });
        let id = RequestId { nonce: 7, print: 0, until: WallMicros(holder.now().0 + WINDOW_MICROS) };
        let change = Change { id, expect: Expect::Anything, fence: None, act: leave };
        holder.operate(&lock(), Wish::from(Want::Change(change))).await.expect("a quorum");
    });
    let waits: Task<'_> = Box::pin(async {
        waiter.pause(100_000).await;
        let ended = acquire(&waiter, &options(None), &request(&waiter, 32)).await;
        assert_eq!(ended, Err(NotGranted::Failed(Failure::NothingHappened(Because::NoQuorum))));
    });
    assert!(world.run(vec![holds, waits], END));
}

#[test]
fn l1_a_named_request_whose_lock_was_lost_is_not_granted_again() {
    let world = World::calm(8, None);
    let site = world.site();
    let party = Party { session: SessionId(64), owner: Arc::from("a"), ttl_micros: TTL_MICROS };
    let request = LockRequest { lock: lock(), party, wait_micros: 0, until: WallMicros(site.now().0 + WINDOW_MICROS), name: Some(1) };
    let task: Task<'_> = Box::pin(async {
        let first = acquire(&site, &options(None), &request).await.expect("it is free");
        let again = acquire(&site, &options(None), &request).await.expect("it is its own");
        assert_eq!(first.token, again.token);
        assert_eq!(release(&site, &options(None), &lock(), SessionId(64)).await, Ok(true));
        assert_eq!(acquire(&site, &options(None), &request).await, Err(NotGranted::Ended));
        assert_eq!(renew(&site, &options(None), &lock(), (SessionId(64), TTL_MICROS), None).await, Ok(None));
    });
    assert!(world.run(vec![task], END));
    assert_eq!(world.register(&lock()).and_then(|held| held.lock().cloned()), None, "nothing is left");
}

/// L3: the holder has renewed while the question was on its way. How long before its grant ends the lock is taken from it, in microseconds.
fn taken_too_early(mutation: Option<Mutation>) -> u64 {
    let world = World::calm(9, None);
    let (holder, watcher) = (world.site(), world.site());
    watcher.be_slow(190_000);
    let party = Party { session: SessionId(80), owner: Arc::from("a"), ttl_micros: TTL_MICROS };
    let until = WallMicros(holder.now().0 + WINDOW_MICROS);
    let request = LockRequest { lock: lock(), party: party.clone(), wait_micros: 0, until, name: None };
    let (valid_until, taken_at) = (Mutex::new(0), Mutex::new(0));
    let holds: Task<'_> = Box::pin(async {
        acquire(&holder, &options(None), &request).await.expect("it is free");
        holder.pause(400_000 - world.now()).await;
        let renewed = renew(&holder, &options(None), &lock(), (party.session, TTL_MICROS), None).await.expect("a quorum");
        *valid_until.lock().expect("one thread") = renewed.expect("it is its own").1.valid_until_micros;
    });
    let watches: Task<'_> = Box::pin(async {
        watcher.pause(250_000).await;
        assert!(evict_when_silent(&watcher, &options(mutation), &lock(), &party, 3).await);
        *taken_at.lock().expect("one thread") = world.now();
    });
    assert!(world.run(vec![holds, watches], END));
    // The last two writes take their time to arrive, too.
    let (valid_until, taken_at) = (*valid_until.lock().expect("one thread"), *taken_at.lock().expect("one thread"));
    valid_until.saturating_sub(taken_at.saturating_sub(2 * 190_000))
}

#[test]
fn l3_silence_counts_from_when_the_answer_came() {
    assert_eq!(taken_too_early(None), 0);
    assert!(taken_too_early(Some(Mutation::SilentSinceAsking)) > 0, "the rule is not missed");
}

#[test]
fn l3_a_holder_that_dies_after_a_renewal_is_missed_one_ttl_later() {
    let world = World::calm(11, None);
    let site = world.site();
    let party = Party { session: SessionId(96), owner: Arc::from("a"), ttl_micros: TTL_MICROS };
    let until = WallMicros(site.now().0 + WINDOW_MICROS);
    let request = LockRequest { lock: lock(), party: party.clone(), wait_micros: 0, until, name: None };
    let (renewed_at, free_at) = (Mutex::new(0), Mutex::new(0));
    let holds: Task<'_> = Box::pin(async {
        acquire(&site, &options(None), &request).await.expect("it is free");
        site.pause(TTL_MICROS / 2).await;
        renew(&site, &options(None), &lock(), (party.session, TTL_MICROS), None).await.expect("a quorum").expect("it is its own");
        *renewed_at.lock().expect("one thread") = world.now();
    });
    let watches: Task<'_> = Box::pin(async {
        site.pause(50_000).await;
        assert!(evict_when_silent(&site, &options(None), &lock(), &party, u32::MAX).await);
        *free_at.lock().expect("one thread") = world.now();
    });
    assert!(world.run(vec![holds, watches], END));
    let silent = *free_at.lock().expect("one thread") - *renewed_at.lock().expect("one thread");
    assert!((TTL_MICROS..TTL_MICROS * 5 / 4).contains(&silent), "free {silent} us after the renewal");
}
