//! Measures what it costs to renew many long-held locks, and whether any of them are lost.

use std::time::{Duration, Instant};

use redis::cmd;

use super::kind::Workload::{self, PostgresHeld};
use crate::Failure;
use crate::child::{Child, Setting};
use crate::peers::TTL;
use crate::report::{Case, MEDIAN, MOST, Section};
use crate::rounds::{Measured, measure};

pub(super) fn run(workload: Workload, quick: bool) -> Section {
    let rounds = if quick { 1 } else { 3 };
    let (setting, locks) = match workload {
        PostgresHeld => (
            Setting {
                database: true,
                ..Setting::default()
            },
            1_000,
        ),
        _ => (
            Setting {
                servers: 1,
                ..Setting::default()
            },
            if quick { 2_000 } else { 20_000 },
        ),
    };
    let measured = measure(
        workload,
        setting,
        rounds,
        |_| Ok(()),
        |child| hold(child, locks),
    );
    let (title, about, figures): (_, _, &[_]) = match workload {
        PostgresHeld => (
            "Held locks in PostgreSQL",
            "The hand-written code renews 256 locks with one `UPDATE`, and tells the holders of those that are lost.",
            &[
                ("% of a core", MEDIAN),
                ("% of a core for PostgreSQL", MEDIAN),
                ("lost", MOST),
            ],
        ),
        _ => (
            "Held locks",
            "In the middle, Redis pauses for 500 ms (`CLIENT PAUSE`). The hand-written code renews 256 locks with one script, \
             and tells no holder of a loss.",
            &[
                ("% of a core", MEDIAN),
                ("% of a core for Redis", MEDIAN),
                ("lost", MOST),
            ],
        ),
    };
    Section {
        workload,
        title,
        about: format!(
            "Each contender takes {locks} locks with a `ttl` of {} s, a hundred every 10 ms, and renews them for {} s. The first speed \
             compares the client's CPU time, and the second compares the sum of the client's and the server's. {about}",
            TTL.as_secs(),
            (2 * HALF).as_secs(),
        ),
        figures,
        cases: cases(measured),
    }
}

/// Returns two views of the same measurements: one with only the client's CPU time, and one that
/// adds the server's CPU time.
fn cases(client: Measured) -> Vec<Case> {
    let mut total = client.clone();
    for (_, rounds) in &mut total {
        for round in rounds.iter_mut().flatten() {
            round[0] += round[1];
        }
    }

    let case = |name: &str, measured| Case {
        name: name.to_owned(),
        measured,
    };
    vec![case("client", client), case("client and server", total)]
}

/// How long to measure before and after Redis is paused. This is long enough for every lock to be
/// renewed.
const HALF: Duration = Duration::from_secs(4);

fn hold(child: &mut Child, locks: usize) -> Result<Vec<f64>, Failure> {
    let held: usize = child.ask(&format!("hold {locks}"))?.parse()?;
    if held < locks {
        return Err(format!("takes only {held} locks in 20 s").into());
    }
    let (begin, client, server) = (
        Instant::now(),
        child.ask("cpu")?.parse::<f64>()?,
        child.server_cpu()?,
    );
    std::thread::sleep(HALF);
    pause_redis(child)?;
    std::thread::sleep(HALF);
    let (client, server) = (
        child.ask("cpu")?.parse::<f64>()? - client,
        child.server_cpu()? - server,
    );
    let seconds = begin.elapsed().as_secs_f64();
    let there = count(child)? as usize;
    child.ask("drop")?;
    Ok(vec![
        client * 100.0 / seconds,
        server / 1e4 / seconds,
        locks.saturating_sub(there) as f64,
    ])
}

fn pause_redis(child: &Child) -> Result<(), Failure> {
    for server in &child.servers {
        cmd("CLIENT")
            .arg("PAUSE")
            .arg(500)
            .exec(&mut server.connection()?)?;
    }
    Ok(())
}

/// Counts the locks that have not expired.
fn count(child: &Child) -> Result<u32, Failure> {
    if let Some(database) = &child.database {
        return database.locks();
    }
    // Count only keys with a short ttl, to exclude the much longer-lived results and in-progress
    // markers of at-most-once calls. We can't use `DBSIZE`, because it would also count expired
    // keys.
    let script = "local locks = 0 for _, key in ipairs(redis.call('KEYS', '*')) do \
                  local left = redis.call('PTTL', key) \
                  if left >= 0 and left <= tonumber(ARGV[1]) then locks = locks + 1 end end \
                  return locks";
    let count = cmd("EVAL")
        .arg(script)
        .arg(0)
        .arg(2 * TTL.as_millis())
        .query(&mut child.servers[0].connection()?)?;
    Ok(count)
}
