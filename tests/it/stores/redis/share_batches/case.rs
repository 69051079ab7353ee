//! Generates the data of a few locks, and a batch of requests for their shares.

use std::collections::BTreeMap;

use fastrand::Rng;
use redis::{Cmd, cmd};

use crate::stores::redis::{queue_of, redis_key, reservation_of};

pub(super) const LOCKS: usize = 4;

/// The number of callers. It is small, so that members often repeat a token or already hold a share.
const CALLERS: usize = 12;

const KINDS: [&str; 7] = ["r", "r", "r", "p1", "p3", "p6", "p100"];

/// The name of the store that all waiters use.
const STORE: &str = "0123456789abcdef0123456789abcdef";

/// The score of a counter without holders.
const COUNTS: i64 = 1_000_000_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Request {
    Acquire,
    Release,
}

pub(super) struct Case {
    /// The commands that write the data.
    pub(super) setup: Vec<Cmd>,
    /// The lock and the value of each member.
    pub(super) members: Vec<(usize, String)>,
    pub(super) kind: &'static str,
    request: Request,
    ttl: u32,
    pause: u32,
    store: &'static str,
    now: i64,
}

struct Share {
    kind: &'static str,
    value: String,
    /// The remaining milliseconds. The share has expired unless this is positive.
    left: i64,
}

impl Case {
    fn new(request: Request, kind: &'static str, now: i64) -> Case {
        Case {
            setup: Vec::new(),
            members: Vec::new(),
            kind,
            request,
            ttl: 30_000,
            pause: 0,
            store: "",
            now,
        }
    }

    /// Returns a batch for two locks that have other holders, in which every request succeeds.
    pub(super) fn uncontended(request: Request, kind: &'static str, len: usize, now: i64) -> Case {
        let mut case = Case::new(request, kind, now);
        case.members = (0..len).map(|it| (it % 2, value_of(it))).collect();

        let first_holder = if request == Request::Release { 0 } else { len };
        let share = |caller| Share {
            kind,
            value: value_of(caller),
            left: 30_000,
        };
        let shares: Vec<_> = (first_holder..=len).map(share).collect();
        for lock in 0..2 {
            case.write_shares(lock, &shares, 30_000);
        }
        case
    }

    pub(super) fn random(seed: u64, request: Request, now: i64) -> Case {
        let random = &mut Rng::with_seed(seed);
        let mut case = Case::new(request, random.choice(KINDS).unwrap(), now);
        case.ttl = random.choice([500, 30_000, 90_000]).unwrap();
        case.pause = random.choice([0, 100]).unwrap();
        case.store = random.choice(["", STORE]).unwrap();

        // The fast paths need all of a batch's locks to be quiet, which would be rare by chance.
        let is_quiet = random.bool();
        for lock in 0..random.usize(1..=LOCKS) {
            let holders = case.add_holders(lock, random);
            case.add_members(lock, holders, random);
            if !is_quiet && random.bool() {
                case.add_waiters(lock, random);
            }
            if !is_quiet && random.bool() {
                case.add_reservation(lock, random);
            }
        }

        if random.bool() {
            random.shuffle(&mut case.members);
        }
        case
    }

    /// Returns the command that runs all members with the batch script.
    pub(super) fn batch(&self, hash: &str) -> Cmd {
        let mut command = cmd("EVALSHA");
        command.arg(hash).arg(3 * self.members.len());
        for (lock, _) in &self.members {
            command.arg(&keys_of(*lock));
        }

        self.add_common_arguments(&mut command);
        for (_, value) in &self.members {
            command.arg(value);
        }
        command
    }

    /// Returns a command for each member that runs the full script.
    pub(super) fn singles(&self, hash: &str) -> Vec<Cmd> {
        let single = |(lock, value): &(usize, String)| {
            let mut command = cmd("EVALSHA");
            command.arg(hash).arg(3).arg(&keys_of(*lock)).arg(value);
            self.add_common_arguments(&mut command);
            command
        };
        self.members.iter().map(single).collect()
    }

    fn add_common_arguments(&self, command: &mut Cmd) {
        match self.request {
            Request::Acquire => command.arg(self.ttl).arg(self.kind).arg(self.pause),
            Request::Release => command.arg(self.store).arg(self.kind),
        };
    }

    /// Fills a lock's key, and returns the callers that have a share in it.
    fn add_holders(&mut self, lock: usize, random: &mut Rng) -> Vec<usize> {
        let [key, ..] = keys_of(lock);
        match random.u32(0..20) {
            0..=3 => {}
            4 => {
                let holder = value_of(random.usize(..CALLERS)) + "/";
                self.write("SET", &key).arg(holder).arg("PX").arg(20_000);
            }
            5 => self.add_foreign_value(&key, random),
            _ => return self.add_shares(lock, random),
        }
        Vec::new()
    }

    fn add_shares(&mut self, lock: usize, random: &mut Rng) -> Vec<usize> {
        let mut callers: Vec<_> = (0..CALLERS).collect();
        random.shuffle(&mut callers);
        callers.truncate(random.choice([1, 1, 2, 3, 5, 6, 9]).unwrap());

        let other_kind = random.choice(KINDS).unwrap();
        let usual_kind = if random.u32(0..6) == 0 {
            other_kind
        } else {
            self.kind
        };
        let has_mixed_limits = usual_kind != "r" && other_kind != "r" && random.bool();
        let times: &[i64] = match random.u32(0..4) {
            0 => &[-5_000, 0, 1, 30_000],
            _ => &[1, 400, 10_000, 30_000, 30_000, 60_000],
        };

        let mut shares = Vec::new();
        for caller in &callers {
            let kind = if has_mixed_limits && random.bool() {
                other_kind
            } else {
                usual_kind
            };
            let value = match random.u32(0..16) {
                0 => value_of(*caller).replace('/', ".revoked/"),
                _ => value_of(*caller),
            };
            let left = *random.choice(times).unwrap();
            shares.push(Share { kind, value, left });
        }

        // A set outlives its shares if the last of them was renewed with a shorter ttl.
        let longest = shares.iter().map(|share| share.left).max().unwrap();
        let extra = random.choice([0, 0, 0, 45_000]).unwrap();
        self.write_shares(lock, &shares, longest.max(1) + extra);

        if random.u32(0..12) == 0 {
            let score = self.now + random.choice([-9_000, 200, 70_000]).unwrap();
            let [key, ..] = keys_of(lock);
            self.write("ZADD", &key).arg(score).arg("not a share");
        }
        callers
    }

    fn write_shares(&mut self, lock: usize, shares: &[Share], ttl: i64) {
        let mut scores = BTreeMap::new();
        for Share { kind, value, left } in shares {
            scores.insert(format!("{kind}:{value}"), self.now + left);
            if let Some(permits) = kind.strip_prefix('p') {
                *scores.entry(format!("#{permits}")).or_insert(COUNTS) += 1;
            }
        }

        let [key, ..] = keys_of(lock);
        let add = self.write("ZADD", &key);
        for (member, score) in scores {
            add.arg(score).arg(member);
        }
        self.write("PEXPIRE", &key).arg(ttl);
    }

    fn add_members(&mut self, lock: usize, holders: Vec<usize>, random: &mut Rng) {
        let len = random.choice([1, 1, 1, 2, 3, 5, 9]).unwrap();
        let mut holders = holders.into_iter();
        for _ in 0..len {
            // Releases usually come from holders, and acquisitions from anyone.
            let is_holder = self.request == Request::Release && random.u32(0..8) > 0;
            let holder = if is_holder { holders.next() } else { None };
            let value = value_of(holder.unwrap_or_else(|| random.usize(..CALLERS)));

            // A program that uses the store directly doesn't know the time in its value.
            let value = match random.u32(0..20) {
                0 => value.replace("--17", ""),
                _ => value,
            };
            self.members.push((lock, value));
        }
    }

    fn add_waiters(&mut self, lock: usize, random: &mut Rng) {
        let [_, queue, _] = keys_of(lock);
        if random.u32(0..10) == 0 {
            self.add_foreign_value(&queue, random);
            return;
        }

        for place in 0..random.i64(1..=4) {
            let other_kind = random.choice(KINDS).unwrap();
            let kind = random.choice(["", self.kind, other_kind]).unwrap();
            let waiter = format!("{STORE}{kind}:{}", value_of(random.usize(..CALLERS)));
            let arrived = self.now - 9_000 + place;
            let seen = self.now - random.choice([0, 500, 5_000]).unwrap();

            let add = self.write("ZADD", &queue);
            add.arg(arrived).arg(format!("q{waiter}"));
            add.arg(-seen).arg(format!("s{waiter}"));
        }
        self.write("PEXPIRE", &queue).arg(10_000);
    }

    fn add_reservation(&mut self, lock: usize, random: &mut Rng) {
        let [.., reservation] = keys_of(lock);
        if random.u32(0..10) == 0 {
            self.add_foreign_value(&reservation, random);
            return;
        }

        // A reservation no longer applies once its remaining time is less than its pause.
        let value = format!("reserved:{}:100", random.choice(["", "r", "p"]).unwrap());
        let left = random.choice([50, 450, 450]).unwrap();
        self.write("SET", &reservation)
            .arg(value)
            .arg("PX")
            .arg(left);
    }

    fn add_foreign_value(&mut self, key: &str, random: &mut Rng) {
        match random.u32(0..5) {
            0 => self.write("SET", key).arg("text"),
            1 => self.write("RPUSH", key).arg("item"),
            2 => self.write("ZADD", key).arg(7).arg("player"),
            3 => self.write("ZADD", key).arg("inf").arg("r:player"),
            _ => self.write("ZADD", key).arg(COUNTS + 2).arg("#3"),
        };
    }

    /// Adds a command to the setup, and returns it so that the caller can add its arguments.
    fn write(&mut self, command: &str, key: &str) -> &mut Cmd {
        self.setup.push(cmd(command));
        self.setup.last_mut().unwrap().arg(key)
    }
}

/// Returns the keys of a lock, its queue and its reservation.
pub(super) fn keys_of(lock: usize) -> [String; 3] {
    let key = lock.to_string();
    [redis_key(&key), queue_of(&key), reservation_of(&key)]
}

fn value_of(caller: usize) -> String {
    format!("{caller:08}-0000-4000-8000-000000000000--17/host")
}
